//! Parses the type names that DuckDB's `DESCRIBE` prints, and numbers their fields.
//!
//! Iceberg needs an id for each column, and for each part of a nested one. A relation that is
//! published as a copy has none from the lake.

use maniac_model::error::Result;

use crate::schema::{Field, Type};

/// Returns the field for a column. It and its parts get the ids after `last_id`, which advances.
pub(crate) fn field(column: &str, data_type: &str, last_id: &mut i32) -> Result<Field> {
    Parser { column, last_id }.field(column, data_type)
}

struct Parser<'p> {
    column: &'p str,
    last_id: &'p mut i32,
}

impl Parser<'_> {
    fn field(&mut self, name: &str, text: &str) -> Result<Field> {
        *self.last_id += 1;
        Ok(Field {
            id: *self.last_id,
            name: name.to_string(),
            kind: self.kind(text.trim())?,
        })
    }

    fn kind(&mut self, text: &str) -> Result<Type> {
        // Returns the arguments of a type such as `MAP(a, b)`, or `None` if it has another prefix.
        let arguments = |prefix| Some(split(text.strip_prefix(prefix)?.strip_suffix(')')?, ','));
        // Both `T[]` and the fixed-size `T[3]` become lists.
        if let Some((element, _)) = text
            .strip_suffix(']')
            .and_then(|text| text.rsplit_once('['))
        {
            Ok(Type::List(Box::new(self.field("element", element)?)))
        } else if let Some([key, value]) = arguments("MAP(").as_deref() {
            Ok(Type::Map(Box::new([
                self.field("key", key)?,
                self.field("value", value)?,
            ])))
        } else if let Some(members) = arguments("STRUCT(") {
            let mut fields = Vec::new();
            for member in members {
                fields.push(self.member(member.trim())?);
            }
            Ok(Type::Struct(fields))
        } else {
            // Choose the Iceberg type that can hold all values of this primitive one.
            Type::holding(text, self.column)
        }
    }

    /// Parses a struct's member, which is a name that may be quoted, a space, and a type.
    fn member(&mut self, text: &str) -> Result<Field> {
        let name = split(text, ' ')[0];
        let unquoted = name
            .strip_prefix('"')
            .and_then(|name| name.strip_suffix('"'))
            .unwrap_or(name);
        self.field(&unquoted.replace("\"\"", "\""), &text[name.len()..])
    }
}

/// Splits at the separators that are outside quotes and parentheses.
fn split(text: &str, separator: char) -> Vec<&str> {
    let mut depth = 0;
    let mut quote = None;
    let is_separator = |character| {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(character),
            (None, '(') => depth += 1,
            (None, ')') => depth -= 1,
            (None, _) => return depth == 0 && character == separator,
        }
        false
    };
    text.split(is_separator).collect()
}

#[cfg(test)]
mod tests {
    use super::field;

    #[test]
    fn nested_types_are_parsed_and_converted() {
        let mut last_id = 3;
        let given = r#"STRUCT("a, ""b"" c" MAP(VARCHAR, DECIMAL(4,1)[]), e ENUM('x)', 'y'), u UINTEGER[3])[]"#;

        let parsed = field("c", given, &mut last_id).unwrap();

        let converted =
            r#"STRUCT("a, ""b"" c" MAP(VARCHAR, DECIMAL(4,1)[]), "e" VARCHAR, "u" BIGINT[])[]"#;
        assert_eq!(parsed.id, 4);
        assert_eq!(parsed.kind.sql().as_str(), converted);
        assert_eq!(last_id, 12);

        let refused = field("c", "TIMESTAMP_NS[]", &mut last_id)
            .unwrap_err()
            .to_string();
        assert!(
            refused.starts_with("column c has the type TIMESTAMP_NS,"),
            "{refused}"
        );
    }
}
