//! Validates the `key` argument of a row lookup.

use maniac_base::Value;
use maniac_changeset::ROWID_COLUMN;
use maniac_sqlite_format::{Collation, Table};

use maniac_model::error::{Error, Result};
use maniac_model::source::Key;

/// Returns the given values in the order of the table's key. Errors call the table `name`.
pub(crate) fn resolve(name: &str, table: &Table, given: &Key) -> Result<Vec<Value<'static>>> {
    let columns = table.key_columns();
    let names: Vec<&str> = match columns.as_slice() {
        [] => vec![ROWID_COLUMN],
        columns => columns
            .iter()
            .map(|column| table.columns[*column].name.as_str())
            .collect(),
    };
    let refuse = |why: String| {
        let example = match names.as_slice() {
            [_] => "a value".to_string(),
            _ => format!(
                "{{{}}}",
                names
                    .iter()
                    .map(|name| format!("'{name}': ..."))
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
        };
        let names = names.join(", ");
        Error::input(format!(
            "{why}: the key of table {name} is ({names}), so give key := {example}"
        ))
    };
    if let Some(part) = table
        .key
        .iter()
        .find(|part| matches!(part.collation, Collation::Other(_)))
    {
        let column = &table.columns[part.column].name;
        return Err(Error::input(format!(
            "the key of table {} compares {column} by a collation of the application's own, which is unknown here: leave key \
             out, and write WHERE",
            table.name
        )));
    }
    if given.len() != names.len() {
        let count = |count: usize| {
            if count == 1 {
                "one value".to_string()
            } else {
                format!("{count} values")
            }
        };
        return Err(refuse(format!("key := has {}", count(given.len()))));
    }
    let in_order = given.iter().all(|(name, _)| name.is_empty());
    let value = |(index, name): (usize, &&str)| {
        let named = given
            .iter()
            .find(|(given, _)| given.eq_ignore_ascii_case(name));
        let (_, value) = if in_order {
            &given[index]
        } else {
            named.ok_or_else(|| refuse(format!("key := lacks {name}")))?
        };
        match value {
            Value::Null => Err(refuse(format!(
                "{name} is NULL in key :=, which finds no row"
            ))),
            value => Ok(value.clone()),
        }
    };
    names.iter().enumerate().map(value).collect()
}
