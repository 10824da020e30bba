//! Parses the key by which a user names one row.

use std::fmt;

use maniac_base::Value;
use maniac_changeset::{Change, ROWID_COLUMN, TableHeader, Target};
use maniac_sql::Name;
use maniac_sqlite_format::{Affinity, KeyForm, Table};
use serde_json::Value as Json;

use crate::HistoryError;
use crate::sql_literal;

/// The key of a row. It compares exactly, whatever the collation of its columns.
#[derive(Clone, Debug)]
pub struct RowKey {
    /// The values in the order of the primary key, or the rowid.
    pub(crate) values: Vec<Value<'static>>,
    /// True if the rowid stands in for a declared key that contains NULL.
    pub(crate) null_key: bool,
}

/// Prints the values as SQL literals with commas between them, so that equal keys print alike.
impl fmt::Display for RowKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let literals = Vec::from_iter(self.values.iter().map(sql_literal));
        formatter.write_str(&literals.join(", "))
    }
}

impl RowKey {
    /// Parses a bare value, a JSON array in the order of the primary key, or a JSON object as in
    /// the `key` of `maniac_diff`. The columns' affinities apply.
    ///
    /// # Errors
    /// `BadKey` unless the text has one value for each column of the key.
    pub fn parse(text: &str, table: &Table) -> Result<RowKey, HistoryError> {
        let json = serde_json::from_str(text).unwrap_or(Json::Null);
        // A row with NULL in its declared key is named by its rowid instead.
        let null_key = table.key_form() == KeyForm::Declared { nullable: true }
            && json.get(ROWID_COLUMN).is_some();
        let declared = table
            .key_columns()
            .into_iter()
            .map(|index| &table.columns[index]);
        let rowid = Name::from(ROWID_COLUMN);
        let columns: Vec<_> = if null_key || table.key.is_empty() {
            vec![(&rowid, Affinity::Integer)]
        } else {
            declared
                .map(|column| (&column.name, column.affinity))
                .collect()
        };

        let values: Option<Vec<_>> = match &json {
            Json::Array(values) => values.iter().map(value).collect(),
            Json::Object(members) if members.len() != columns.len() => None,
            Json::Object(members) => {
                let member = |name: &Name| {
                    members
                        .iter()
                        .find(|(member_name, _)| *name == **member_name)
                };
                columns
                    .iter()
                    .map(|(name, _)| value(member(name)?.1))
                    .collect()
            }
            // A number for a TEXT key falls through to the last arm, which keeps its spelling.
            Json::Number(_) if columns[0].1 != Affinity::Text => {
                value(&json).map(|value| vec![value])
            }
            Json::String(quoted) => Some(vec![string(quoted)]),
            _ => Some(vec![string(text)]),
        };
        let Some(values) = values.filter(|values| values.len() == columns.len()) else {
            let columns = columns
                .iter()
                .map(|(name, _)| name.as_str())
                .collect::<Vec<_>>()
                .join(", ");
            return Err(HistoryError::BadKey {
                table: table.name.to_string(),
                columns,
            });
        };

        let values = values
            .into_iter()
            .zip(columns)
            .map(|(value, (_, affinity))| affinity.apply(value))
            .collect();
        Ok(RowKey { values, null_key })
    }

    /// Returns true if a change of the key's table concerns this row.
    pub fn matches(&self, header: &TableHeader<'_>, change: &Change<'_>) -> bool {
        // The header has each column's 1-based position in the primary key, or 0.
        let mut key: Vec<_> = header
            .key
            .iter()
            .zip(change.keyed().values())
            .filter(|(at, _)| **at != 0)
            .collect();
        key.sort_by_key(|(position, _)| **position);
        Target::of(header).null_key == self.null_key
            && key.iter().flat_map(|(_, value)| value).eq(&self.values)
    }
}

/// Converts one JSON value of a key. An object stands for a text, as `push_exact` writes it.
fn value(json: &Json) -> Option<Value<'static>> {
    match json {
        Json::Number(number) => number
            .as_i64()
            .map(Value::Integer)
            .or_else(|| number.as_f64().map(Value::Real)),
        Json::String(text) => Some(string(text)),
        _ => match json["text"].as_str() {
            Some(text) => Some(Value::text(text).into_owned()),
            None => Some(Value::Text(blob(json["text_bytes"].as_str()?)?.into())),
        },
    }
}

/// Converts a JSON string, which is text unless it spells a blob or an infinity.
fn string(text: &str) -> Value<'static> {
    spelled_value(text).unwrap_or_else(|| Value::text(text).into_owned())
}

/// Returns the blob or the infinity that a JSON string stands for, if any.
pub(crate) fn spelled_value(text: &str) -> Option<Value<'static>> {
    match text {
        "Infinity" => Some(Value::Real(f64::INFINITY)),
        "-Infinity" => Some(Value::Real(f64::NEG_INFINITY)),
        _ => blob(text).map(|bytes| Value::Blob(bytes.into())),
    }
}

/// Parses a literal such as `x'00ff'`.
fn blob(literal: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let pairs = literal
        .strip_prefix("x'")?
        .strip_suffix('\'')?
        .as_bytes()
        .chunks(2);
    pairs
        .map(|pair| Some((digit(&pair[0])? * 16 + digit(pair.get(1)?)?) as u8))
        .collect()
}
