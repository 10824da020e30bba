//! Argument and result values of SQL functions.

use crate::source::Value;

/// A value of a result row. `Timestamp` columns take microseconds since 1970.
#[derive(Clone, Debug, PartialEq)]
pub enum Field {
    /// NULL, or an omitted argument.
    Null,
    /// A VARCHAR.
    Text(String),
    /// A BIGINT or TIMESTAMP.
    Integer(i64),
    /// A DOUBLE.
    Double(f64),
    /// A BOOLEAN.
    Boolean(bool),
    /// A list of strings.
    Texts(Vec<String>),
    /// Values with their names, which are empty where they have none.
    Values(Vec<(String, Value)>),
}

impl Field {
    /// Creates a string value.
    pub fn text(value: impl Into<String>) -> Field {
        Field::Text(value.into())
    }

    /// Creates a string value, or NULL for `None`.
    pub fn optional(value: Option<impl Into<String>>) -> Field {
        value.map_or(Field::Null, Field::text)
    }
}
