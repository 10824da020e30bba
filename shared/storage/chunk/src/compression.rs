//! The compression setting of a store.

use std::fmt;

/// A compression algorithm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Method {
    /// No compression.
    #[default]
    None = 0,
    /// LZ4 blocks.
    Lz4 = 1,
    /// Zstandard, with a dictionary trained on the store's pages.
    Zstd = 2,
}

impl Method {
    const ALL: [Method; 3] = [Method::None, Method::Lz4, Method::Zstd];

    pub(crate) fn from_byte(byte: u8) -> Option<Method> {
        Method::ALL.into_iter().find(|method| *method as u8 == byte)
    }

    fn name(self) -> &'static str {
        match self {
            Method::None => "none",
            Method::Lz4 => "lz4",
            Method::Zstd => "zstd",
        }
    }
}

/// The compression that checkpoints apply to new pages. Existing pages remain readable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compression {
    /// The algorithm.
    pub method: Method,
    /// The level, from 1 (fastest) to [`MAX_LEVEL`] (smallest).
    pub level: u8,
}

/// The highest compression level.
pub const MAX_LEVEL: u8 = 12;

impl Compression {
    /// The length of the encoding in bytes.
    pub const BYTES: usize = 2;

    /// Returns `method` with its default level.
    pub fn new(method: Method) -> Compression {
        Compression {
            method,
            // The level means nothing without a method. 3 is the default of both LZ4 and Zstandard
            // here.
            level: if method == Method::None { 1 } else { 3 },
        }
    }

    /// Parses a method name and an optional level.
    ///
    /// # Errors
    /// Returns a message that lists the valid values.
    pub fn parse(method: &str, level: Option<&str>) -> Result<Compression, String> {
        let method = Method::ALL
            .into_iter()
            .find(|candidate| candidate.name().eq_ignore_ascii_case(method.trim()))
            .ok_or_else(|| {
                format!("no such compression: {method}; there are none, lz4 and zstd")
            })?;
        let Some(level) = level else {
            return Ok(Compression::new(method));
        };
        match level.trim().parse() {
            Ok(level) if (1..=MAX_LEVEL).contains(&level) => Ok(Compression { method, level }),
            _ => Err(format!(
                "no such level of compression: {level}; there are 1 to {MAX_LEVEL}"
            )),
        }
    }

    /// Returns the stored encoding.
    pub fn encode(self) -> [u8; Compression::BYTES] {
        [self.method as u8, self.level]
    }

    /// Decodes the setting. Returns `None` if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Compression> {
        match *bytes {
            // A manifest with zeroes here must be decoded, so that its packs are refused for their
            // format and are not reported as corrupt.
            [0, 0] => Some(Compression::default()),
            [method, level] if (1..=MAX_LEVEL).contains(&level) => Some(Compression {
                method: Method::from_byte(method)?,
                level,
            }),
            _ => None,
        }
    }
}

impl Default for Compression {
    fn default() -> Compression {
        Compression::new(Method::None)
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.method {
            Method::None => f.write_str("none"),
            method => write!(f, "{} {}", method.name(), self.level),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_method_and_level() {
        for (method, level, text) in [
            ("none", None, "none"),
            ("lz4", None, "lz4 3"),
            ("lz4", Some("9"), "lz4 9"),
            (" ZSTD ", None, "zstd 3"),
            ("zstd", Some(" 12 "), "zstd 12"),
        ] {
            let compression = Compression::parse(method, level).unwrap();
            assert_eq!(compression.to_string(), text);
            assert_eq!(
                Compression::decode(&compression.encode()),
                Some(compression)
            );
        }
        for (method, level) in [
            ("gzip", None),
            ("", None),
            ("lz4", Some("x")),
            ("zstd", Some("0")),
            ("zstd", Some("13")),
        ] {
            assert!(
                Compression::parse(method, level).is_err(),
                "{method} {level:?}"
            );
        }
    }

    #[test]
    fn decode_rejects_invalid_bytes() {
        assert_eq!(Compression::decode(&[0, 0]), Some(Compression::default()));
        for bytes in [&[3, 1][..], &[1, 0], &[1, 13], &[1], &[1, 1, 1], &[]] {
            assert_eq!(Compression::decode(bytes), None, "{bytes:?}");
        }
    }
}
