//! Converts between rusqlite's values and those of changesets.

use maniac_base::Value;
use maniac_changeset::push_value;
use rusqlite::types::{ToSqlOutput, ValueRef};

/// Borrows a value as the parameter of a statement.
pub fn sql_value<'v>(value: &'v Value<'_>) -> ToSqlOutput<'v> {
    ToSqlOutput::Borrowed(match value {
        Value::Null => ValueRef::Null,
        Value::Integer(value) => ValueRef::Integer(*value),
        Value::Real(value) => ValueRef::Real(*value),
        Value::Text(bytes) => ValueRef::Text(bytes),
        Value::Blob(bytes) => ValueRef::Blob(bytes),
    })
}

/// Borrows a value of a result row.
pub fn base_value(value: ValueRef<'_>) -> Value<'_> {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(value) => Value::Integer(value),
        ValueRef::Real(value) => Value::Real(value),
        ValueRef::Text(bytes) => Value::Text(bytes.into()),
        ValueRef::Blob(bytes) => Value::Blob(bytes.into()),
    }
}

/// Copies the values of a result row.
pub fn row_values(row: &rusqlite::Row<'_>) -> Vec<Value<'static>> {
    (0..row.as_ref().column_count())
        .map(|n| base_value(row.get_ref_unwrap(n)).into_owned())
        .collect()
}

/// Encodes values as the record of a changeset, whose bytes are equal for equal values.
pub fn encoded<'r, 'v: 'r>(values: impl IntoIterator<Item = &'r Value<'v>>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for value in values {
        push_value(&mut bytes, value);
    }
    bytes
}
