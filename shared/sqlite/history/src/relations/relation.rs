//! The host-independent types of relations, columns and rows.

use std::hash::{Hash, Hasher};

use maniac_status::{Time, column_values};
use serde::Serialize;
use serde_json::Value;

use crate::HistoryError;

/// The type of a column. JSON is text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    /// A signed 64-bit integer.
    Integer,
    /// A 64-bit floating-point number.
    Real,
    /// UTF-8 text.
    Text,
    /// A point in time: a TIMESTAMP, or ISO-8601 text in UTC where there is no such type.
    Time,
}

/// A value of a row. NULL fits every column.
#[derive(Clone, Debug, PartialEq)]
pub enum Field {
    /// SQL's NULL.
    Null,
    /// A value of [`Type::Integer`].
    Integer(i64),
    /// A value of [`Type::Real`].
    Real(f64),
    /// A value of [`Type::Text`].
    Text(String),
    /// Milliseconds since 1970-01-01 UTC.
    Time(i64),
}

impl Field {
    /// Creates a text value.
    pub fn text(text: impl Into<String>) -> Field {
        Field::Text(text.into())
    }

    pub(super) fn count(number: impl Into<u64>) -> Field {
        Field::Integer(number.into() as i64)
    }
}

impl Hash for Field {
    fn hash<H: Hasher>(&self, state: &mut H) {
        std::mem::discriminant(self).hash(state);
        match self {
            Field::Null => {}
            Field::Integer(number) | Field::Time(number) => number.hash(state),
            Field::Real(number) => number.to_bits().hash(state),
            Field::Text(text) => text.hash(state),
        }
    }
}

impl From<Option<String>> for Field {
    fn from(text: Option<String>) -> Field {
        text.map_or(Field::Null, Field::Text)
    }
}

/// A table's name and columns.
pub struct Relation {
    /// The SQL name.
    pub name: &'static str,
    /// The summary that `maniac_functions` shows.
    pub description: &'static str,
    /// The names and types of the columns.
    pub columns: &'static [(&'static str, Type)],
}

impl Relation {
    /// Converts a struct of `maniac-status` to a row of this table.
    ///
    /// # Panics
    /// Panics unless the struct's fields have the names and the types of the columns.
    pub fn row(&self, status: &impl Serialize) -> Row {
        let values = column_values(status, self.columns);
        let mut row = Row::with_capacity(values.len());
        for (&(column, column_type), value) in self.columns.iter().zip(values) {
            match typed_field(value, column_type) {
                Some(field) => row.push(field),
                None => panic!("a value of {}.{column} has the wrong type", self.name),
            }
        }
        row
    }
}

/// Returns `None` if the value does not have the column's type.
fn typed_field(value: Value, column_type: Type) -> Option<Field> {
    match (value, column_type) {
        (Value::Null, _) => Some(Field::Null),
        (Value::Number(number), Type::Integer) => number.as_i64().map(Field::Integer),
        (Value::Number(number), Type::Real) => number.as_f64().map(Field::Real),
        (Value::String(text), Type::Text) => Some(Field::Text(text)),
        (Value::String(text), Type::Time) => Some(Field::Time(Time::try_from(text).ok()?.unix_ms)),
        _ => None,
    }
}

/// The values of a row, in the order of the relation's columns.
pub type Row = Vec<Field>;

/// A lazy sequence of rows.
pub type Rows = Box<dyn Iterator<Item = Result<Row, HistoryError>> + Send>;
