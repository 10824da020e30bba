//! What a relation is made of: columns with types, and rows of fields.

use crate::HistoryError;

/// The type of a column. JSON is text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    Integer,
    Text,
    /// A point in time: a TIMESTAMP, or ISO-8601 text in UTC where there is no such type.
    Time,
}

/// A value of a row. NULL fits every column.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Field {
    Null,
    Integer(i64),
    Text(String),
    /// Milliseconds since 1970-01-01 UTC.
    Time(i64),
}

impl Field {
    pub fn text(text: impl Into<String>) -> Field {
        Field::Text(text.into())
    }

    pub(super) fn count(number: impl Into<u64>) -> Field {
        Field::Integer(number.into() as i64)
    }
}

impl From<Option<String>> for Field {
    fn from(text: Option<String>) -> Field {
        text.map_or(Field::Null, Field::Text)
    }
}

/// A table's name and columns.
pub struct Relation {
    pub name: &'static str,
    pub columns: &'static [(&'static str, Type)],
}

pub type Row = Vec<Field>;

/// Rows as they are asked for.
pub type Rows = Box<dyn Iterator<Item = Result<Row, HistoryError>> + Send>;
