//! Rows as JSON objects (RFC 8259).

use std::fmt::Write;

use crate::Value;

/// Builds a JSON object, whose values are written by [`push_json`].
#[derive(Default)]
pub struct JsonObject(String);

impl JsonObject {
    /// Appends a member.
    pub fn add(&mut self, name: &str, value: &Value<'_>) {
        self.0.push(if self.0.is_empty() { '{' } else { ',' });
        push_string(&mut self.0, name);
        self.0.push(':');
        push_json(&mut self.0, value);
    }

    /// Returns the text of the object.
    pub fn finish(mut self) -> String {
        self.0.push_str(if self.0.is_empty() { "{}" } else { "}" });
        self.0
    }
}

/// Appends a value. Integers and reals keep every digit. A blob becomes a string with SQLite's
/// literal (`x'0A1B'`), and infinities become the strings `Infinity` and `-Infinity`.
pub fn push_json(out: &mut String, value: &Value<'_>) {
    match value {
        Value::Null => out.push_str("null"),
        Value::Integer(number) => push(out, format_args!("{number}")),
        // The debug format keeps the `.0` of a whole number, which distinguishes it from an
        // integer.
        Value::Real(number) if number.is_finite() => push(out, format_args!("{number:?}")),
        Value::Real(number) if *number > 0.0 => out.push_str("\"Infinity\""),
        Value::Real(_) => out.push_str("\"-Infinity\""),
        Value::Text(text) => push_string(out, &String::from_utf8_lossy(text)),
        Value::Blob(bytes) => {
            out.push_str("\"x'");
            for byte in bytes.iter() {
                push(out, format_args!("{byte:02X}"));
            }
            out.push_str("'\"");
        }
    }
}

fn push_string(out: &mut String, text: &str) {
    out.push('"');
    for character in text.chars() {
        match character {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\0'..='\x1f' => push(out, format_args!("\\u{:04x}", u32::from(character))),
            _ => out.push(character),
        }
    }
    out.push('"');
}

fn push(out: &mut String, arguments: std::fmt::Arguments<'_>) {
    out.write_fmt(arguments)
        .expect("writing to a string does not fail");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_storage_class_has_its_form() {
        let mut object = JsonObject::default();
        object.add("i", &Value::Integer(i64::MIN));
        object.add("r", &Value::Real(0.1));
        object.add("whole", &Value::Real(3.0));
        object.add("far", &Value::Real(f64::NEG_INFINITY));
        object.add("t\"", &Value::text("a\u{1}\\\n"));
        object.add("b", &Value::Blob((&[10_u8, 255]).into()));
        object.add("n", &Value::Null);
        let expected = r#"{"i":-9223372036854775808,"r":0.1,"whole":3.0,"far":"-Infinity","t\"":"a\u0001\\\n","b":"x'0AFF'","n":null}"#;
        assert_eq!(object.finish(), expected);
        assert_eq!(JsonObject::default().finish(), "{}");
    }
}
