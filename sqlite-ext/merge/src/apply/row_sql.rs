//! Spells a change as a statement that changes one row if that is as expected, and otherwise none.

use maniac_changeset::{Change, Record, TableHeader, Target};
use maniac_history::sql_literal;
use maniac_sql::{Joined, Sql, sql};
use maniac_sqlite_format::quote_identifier;

use crate::planner::PreferredRowid;
use crate::spool::defined;

/// The meaning of a change's new record.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum NewValues {
    /// The values replace the current ones.
    Exact,
    /// An inserted row also gets this rowid.
    Restored(PreferredRowid),
    /// SQLite chooses the first field, the rowid.
    Appended,
    /// The values are added to the current ones.
    Increments,
}

/// A defined field of a record, spelled for SQL.
struct SqlField {
    is_key: bool,
    name: Sql,
    value: Sql,
}

/// Returns the statement for a change. `names` are the columns of its records.
pub(crate) fn row_sql(
    names: &[String],
    header: &TableHeader<'_>,
    change: &Change<'_>,
    meaning: NewValues,
) -> Sql {
    let table = sql!("main.{}", quote_identifier(Target::of(header).table));
    // `defined` leaves out the columns that an update does not change. An appended row also loses
    // its first field, the old rowid.
    let fields = |record: Option<Record<'_>>| {
        let values = record
            .into_iter()
            .flat_map(defined)
            .skip(usize::from(meaning == NewValues::Appended));
        Vec::from_iter(values.map(|(n, value)| SqlField {
            is_key: header.is_key(n),
            name: quote_identifier(&names[n]),
            value: sql_literal(&value),
        }))
    };

    let mut tests = Vec::new();
    for SqlField {
        is_key,
        name,
        value,
    } in fields(change.old)
    {
        // An increment applies to any current value, so only exact changes test the old ones.
        if is_key {
            tests.push(sql!("{name} = {value}"));
        } else if meaning == NewValues::Exact {
            // Text must match exactly, whatever the column's collation is.
            let collate = if value.contains('\'') {
                " COLLATE BINARY"
            } else {
                ""
            };
            tests.push(sql!("{name} IS {value}{collate}"));
        }
    }
    if change.new.is_none() {
        return sql!("DELETE FROM {table} WHERE {}", tests.iter().joined(" AND "));
    }

    let new = fields(change.new)
        .into_iter()
        .map(|field| (field.name, field.value));
    if change.old.is_none() {
        let (mut names, mut values): (Vec<_>, Vec<_>) = new.unzip();
        if let NewValues::Restored(rowid) = meaning {
            names.push(rowid.column.into());
            // The expression is NULL if the rowid is taken, so that SQLite chooses another.
            values.push(rowid.expression(&table, rowid.value));
        }
        return sql!(
            "INSERT OR ABORT INTO {table}({}) VALUES ({})",
            names.iter().joined(", "),
            values.iter().joined(", ")
        );
    }

    let mut sets = Vec::new();
    for (name, value) in new {
        if meaning == NewValues::Exact {
            sets.push(sql!("{name} = {value}"));
        } else {
            tests.push(sql!("typeof({name}) IN ('integer', 'real')"));
            sets.push(sql!("{name} = {name} + {value}"));
        }
    }
    sql!(
        "UPDATE OR ABORT {table} SET {} WHERE {}",
        sets.iter().joined(", "),
        tests.iter().joined(" AND ")
    )
}
