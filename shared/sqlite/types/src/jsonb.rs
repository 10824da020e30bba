//! Converts SQLite's binary JSON to text. The format is specified at
//! <https://sqlite.org/jsonb.html>.

use serde_json::Value;

use super::json::is_json;

/// SQLite's own limit on nesting.
const MAX_DEPTH: usize = 1000;

/// Returns the text that SQLite's `json()` returns for a JSONB value. Returns `None` if the bytes
/// are not JSONB, or hold a number or an escape that only JSON5 allows.
pub(crate) fn to_text(mut jsonb: &[u8]) -> Option<String> {
    let mut text = String::new();
    write_element(&mut jsonb, &mut text, 0)?;
    (jsonb.is_empty() && is_json(&text)).then_some(text)
}

/// Consumes one element, and returns its type code and payload.
fn read_element<'a>(input: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let header = *input.split_off_first()?;
    let size = match header >> 4 {
        size @ ..12 => u64::from(size),
        code => input
            .split_off(..1 << (code - 12))?
            .iter()
            .fold(0, |size, byte| size << 8 | u64::from(*byte)),
    };
    Some((header & 15, input.split_off(..usize::try_from(size).ok()?)?))
}

fn write_element(input: &mut &[u8], out: &mut String, depth: usize) -> Option<()> {
    let (code, mut payload) = read_element(input)?;
    match code {
        0..=2 if payload.is_empty() => out.push_str(["null", "true", "false"][usize::from(code)]),
        // INT and FLOAT
        3 | 5
            if !payload.is_empty()
                && payload.iter().all(|byte| b"0123456789+-.eE".contains(byte)) =>
        {
            out.push_str(str::from_utf8(payload).ok()?);
        }
        // TEXT, TEXTJ and TEXT5, which are escaped already
        7..=9 => out.push_str(
            &Some(format!("\"{}\"", str::from_utf8(payload).ok()?)).filter(|text| is_json(text))?,
        ),
        // TEXTRAW
        10 => out.push_str(&Value::from(str::from_utf8(payload).ok()?).to_string()),
        // ARRAY and OBJECT
        11 | 12 if depth < MAX_DEPTH => {
            let (open, mut separators, close) = if code == 11 {
                ('[', [',', ','], ']')
            } else {
                ('{', [':', ','], '}')
            };
            out.push(open);
            while !payload.is_empty() {
                write_element(&mut payload, out, depth + 1)?;
                if !payload.is_empty() {
                    out.push(separators[0]);
                    separators.reverse();
                }
            }
            out.push(close);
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
