//! Writes JSON text, in which distinct SQLite values stay distinct.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use maniac_base::Value;

/// Returns a JSON string.
pub(crate) fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("a string is valid JSON")
}

pub(crate) fn push_integer(out: &mut String, number: impl itoa::Integer) {
    out.push_str(itoa::Buffer::new().format(number));
}

/// Appends a value. A bare string is a base64 blob if `is_blob_column`, and text otherwise. A value
/// that JSON or the column has no form for becomes an object whose one member names its type.
pub(crate) fn push_value(out: &mut String, value: &Value<'_>, is_blob_column: bool) {
    match value {
        Value::Null => out.push_str("null"),
        Value::Integer(number) => push_integer(out, *number),
        Value::Real(number) if number.is_finite() => {
            out.push_str(ryu::Buffer::new().format_finite(*number))
        }
        Value::Real(number) if *number > 0.0 => out.push_str(r#"{"real":"Infinity"}"#),
        Value::Real(_) => out.push_str(r#"{"real":"-Infinity"}"#),
        // SQLite's text need not be valid UTF-8.
        Value::Text(bytes) => match str::from_utf8(bytes) {
            Ok(text) if is_blob_column => out.extend([r#"{"text":"#, &quoted(text), "}"]),
            Ok(text) if needs_escapes(text) => out.push_str(&quoted(text)),
            Ok(text) => out.extend(["\"", text, "\""]),
            Err(_) => push_base64(out, r#"{"text_base64":""#, bytes, "\"}"),
        },
        Value::Blob(bytes) if is_blob_column => push_base64(out, "\"", bytes, "\""),
        Value::Blob(bytes) => push_base64(out, r#"{"blob":""#, bytes, "\"}"),
    }
}

fn needs_escapes(text: &str) -> bool {
    // Without an early exit, the compiler vectorises the loop.
    text.bytes().fold(false, |is_needed, byte| {
        is_needed | (byte < b' ') | (byte == b'"') | (byte == b'\\')
    })
}

fn push_base64(out: &mut String, prefix: &str, bytes: &[u8], suffix: &str) {
    out.push_str(prefix);
    STANDARD.encode_string(bytes, out);
    out.push_str(suffix);
}
