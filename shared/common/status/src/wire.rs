//! The forms that rows and their values have in SQL and in JSON.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Returns the values of a row in the order of its table's columns.
///
/// # Panics
/// Panics unless the row is a struct with exactly these fields. That is a fault of the program,
/// which the first query of the table reveals.
pub fn column_values<T>(row: &impl Serialize, columns: &[(&str, T)]) -> Vec<Value> {
    let Ok(Value::Object(mut fields)) = serde_json::to_value(row) else {
        panic!("a status row must be a struct");
    };
    let mut values = Vec::with_capacity(columns.len());
    for (column, _) in columns {
        match fields.remove(*column) {
            Some(value) => values.push(value),
            None => panic!("a status row has no field for the column {column}"),
        }
    }
    if let Some(field) = fields.keys().next() {
        panic!("a status table has no column for the field {field}");
    }
    values
}

/// A time in a table of a store. In JSON it is ISO 8601 text, as SQLite shows it.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct Time {
    /// The milliseconds since the Unix epoch.
    pub unix_ms: i64,
}

impl From<Time> for String {
    /// A time outside the calendar's range is written as its number.
    fn from(Time { unix_ms }: Time) -> String {
        match Timestamp::from_millisecond(unix_ms) {
            Ok(timestamp) => format!("{timestamp:.3}"),
            Err(_) => unix_ms.to_string(),
        }
    }
}

impl TryFrom<String> for Time {
    type Error = jiff::Error;

    fn try_from(text: String) -> Result<Time, jiff::Error> {
        let unix_ms = match text.parse() {
            Ok(number) => number,
            Err(_) => text.parse::<Timestamp>()?.as_millisecond(),
        };
        Ok(Time { unix_ms })
    }
}

/// Writes and reads a `bool` as 0 or 1, because SQLite has no booleans.
pub(crate) mod integer_flag {
    use serde::de::{Error, Unexpected};
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(flag: &bool, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_i64(i64::from(*flag))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<bool, D::Error> {
        match i64::deserialize(input)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(Error::invalid_value(Unexpected::Signed(other), &"0 or 1")),
        }
    }
}
