//! Converts SQLite's binary JSON to text. The format is specified at
//! <https://sqlite.org/jsonb.html>.

use serde_json::Value;

use super::json::is_json;

/// SQLite's own limit on nesting.
const MAX_DEPTH: usize = 1000;

/// The type codes of elements, in the low four bits of their first byte.
const NULL: u8 = 0;
const TRUE: u8 = 1;
const FALSE: u8 = 2;
const INT: u8 = 3;
const FLOAT: u8 = 5;
const TEXT: u8 = 7;
const TEXTJ: u8 = 8;
const TEXT5: u8 = 9;
const TEXTRAW: u8 = 10;
const ARRAY: u8 = 11;
const OBJECT: u8 = 12;

/// The high four bits of the first byte are the payload's size if they are less than this. From
/// here on, they announce a big-endian size of 1, 2, 4 or 8 bytes.
const FIRST_SIZE_CODE: u8 = 12;

/// Returns the text that SQLite's `json()` returns for a JSONB value. Returns `None` if the bytes
/// are not JSONB, or hold a number or an escape that only JSON5 allows.
pub(crate) fn to_text(mut jsonb: &[u8]) -> Option<String> {
    let mut text = String::new();
    write_element(&mut jsonb, &mut text, 0)?;
    // Bytes after the one element mean that the blob is not JSONB. The check of the text also
    // rejects, for example, a key that is no string.
    (jsonb.is_empty() && is_json(&text)).then_some(text)
}

/// Consumes one element, and returns its type code and payload.
fn read_element<'a>(input: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let header = *input.split_off_first()?;
    let size_code = header >> 4;
    let size = if size_code < FIRST_SIZE_CODE {
        u64::from(size_code)
    } else {
        let size_bytes = input.split_off(..1 << (size_code - FIRST_SIZE_CODE))?;
        size_bytes
            .iter()
            .fold(0, |size, byte| (size << 8) | u64::from(*byte))
    };
    let payload = input.split_off(..usize::try_from(size).ok()?)?;
    Some((header & 0x0f, payload))
}

/// Consumes one element and appends its text. Returns `None` if the element is invalid.
fn write_element(input: &mut &[u8], out: &mut String, depth: usize) -> Option<()> {
    let (code, mut payload) = read_element(input)?;
    match code {
        NULL if payload.is_empty() => out.push_str("null"),
        TRUE if payload.is_empty() => out.push_str("true"),
        FALSE if payload.is_empty() => out.push_str("false"),
        INT | FLOAT
            if !payload.is_empty()
                && payload.iter().all(|byte| b"0123456789+-.eE".contains(byte)) =>
        {
            out.push_str(str::from_utf8(payload).ok()?);
        }
        TEXT | TEXTJ | TEXT5 => {
            // These are escaped already, so they only need quotes and a check.
            let quoted = format!("\"{}\"", str::from_utf8(payload).ok()?);
            if !is_json(&quoted) {
                return None;
            }
            out.push_str(&quoted);
        }
        // This text is not escaped yet.
        TEXTRAW => out.push_str(&Value::from(str::from_utf8(payload).ok()?).to_string()),
        ARRAY | OBJECT if depth < MAX_DEPTH => {
            let is_object = code == OBJECT;
            out.push(if is_object { '{' } else { '[' });
            // The elements of an object are keys and values in turn.
            let mut is_key = is_object;
            while !payload.is_empty() {
                write_element(&mut payload, out, depth + 1)?;
                if !payload.is_empty() {
                    out.push(if is_key { ':' } else { ',' });
                }
                is_key = is_object && !is_key;
            }
            out.push(if is_object { '}' } else { ']' });
        }
        _ => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_size_encoding_is_read() {
        for header in [
            &b"\x13"[..],
            b"\xc3\x01",
            b"\xd3\0\x01",
            b"\xe3\0\0\0\x01",
            b"\xf3\0\0\0\0\0\0\0\x01",
        ] {
            assert_eq!(to_text(&[header, b"7"].concat()).as_deref(), Some("7"));
        }
    }

    #[test]
    fn other_bytes_are_rejected() {
        for bytes in [
            &b""[..],
            b"\x23\x31",
            b"\x00\x00",
            b"\x2c\x17k",
            b"\x0d",
            b"{\"k\":12}",
            b"[1,23]",
        ] {
            assert_eq!(to_text(bytes), None, "{bytes:?}");
        }
    }
}
