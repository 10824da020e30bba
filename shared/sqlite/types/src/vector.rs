//! Vectors as sqlite-vec and libSQL store them: blobs of little-endian numbers, without a header.

/// The type of a vector's elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Element {
    /// An IEEE 754 number of 32 bits.
    Float,
    /// A signed integer of 8 bits.
    TinyInt,
}

impl Element {
    /// Recognizes an upper-case declaration with a dimension: `FLOAT[3]` or `F32_BLOB(3)`.
    pub(crate) fn of_declared(declared: &str) -> Option<Element> {
        let (name, rest) = declared.split_once(['[', '('])?;
        let dimension = rest.strip_suffix([']', ')'])?;
        if dimension.trim().parse::<u32>().is_err() {
            return None;
        }
        // `FLOAT(3)` and `INT8(3)` are ordinary SQL types, so those names need brackets.
        let has_brackets = rest.ends_with(']');
        match name.trim() {
            "F32_BLOB" | "FLOAT32" => Some(Element::Float),
            "FLOAT" if has_brackets => Some(Element::Float),
            "INT8" if has_brackets => Some(Element::TinyInt),
            _ => None,
        }
    }

    /// Returns the size of one element in bytes.
    pub fn size(self) -> usize {
        match self {
            Element::Float => 4,
            Element::TinyInt => 1,
        }
    }

    /// Formats a vector as DuckDB's text of a list.
    pub(crate) fn list_text(self, bytes: &[u8]) -> String {
        match self {
            Element::Float => {
                let (chunks, _) = bytes.as_chunks();
                let elements =
                    Vec::from_iter(chunks.iter().map(|chunk| f32::from_le_bytes(*chunk)));
                format!("{elements:?}")
            }
            Element::TinyInt => {
                let elements = Vec::from_iter(bytes.iter().map(|byte| byte.cast_signed()));
                format!("{elements:?}")
            }
        }
    }
}
