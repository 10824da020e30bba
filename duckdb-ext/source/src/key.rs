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
        // A table without a primary key is looked up by its rowid.
        [] => vec![ROWID_COLUMN],
        columns => columns
            .iter()
            .map(|column| table.columns[*column].name.as_str())
            .collect(),
    };
    let refuse = |why: String| {
        let example = match names.as_slice() {
            [_] => "a value".to_string(),
            _ => {
                let members: Vec<_> = names.iter().map(|name| format!("'{name}': ...")).collect();
                format!("{{{}}}", members.join(", "))
            }
        };
        let names = names.join(", ");
        Error::input(format!(
            "{why}: the key of table {name} is ({names}), so give key := {example}"
        ))
    };

    // A b-tree can be searched only if its order is known.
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
        let count = match given.len() {
            1 => "one value".to_string(),
            count => format!("{count} values"),
        };
        return Err(refuse(format!("key := has {count}")));
    }

    // Values without names are in the order of the key.
    let in_order = given.iter().all(|(name, _)| name.is_empty());
    let mut values = Vec::with_capacity(names.len());
    for (index, name) in names.iter().enumerate() {
        let (_, value) = if in_order {
            &given[index]
        } else {
            given
                .iter()
                .find(|(given, _)| given == name)
                .ok_or_else(|| refuse(format!("key := lacks {name}")))?
        };
        if matches!(value, Value::Null) {
            return Err(refuse(format!(
                "{name} is NULL in key :=, which finds no row"
            )));
        }
        values.push(value.clone());
    }
    Ok(values)
}
