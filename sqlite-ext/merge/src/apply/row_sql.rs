//! Spells a change as a statement that changes one row if that is as expected, and otherwise none.

use maniac_changeset::{Change, Record, TableHeader, Target};
use maniac_history::sql_literal;
use maniac_sqlite_format::quote_identifier;

use crate::planner::PreferredRowid;
use crate::spool::defined;

/// The meaning of a change's new record.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum NewValues {
    Exact,
    /// An inserted row also gets this rowid.
    Restored(PreferredRowid),
    /// SQLite chooses the first field, the rowid.
    Appended,
    /// The values are added to the current ones.
    Increments,
}

pub(crate) fn row_sql(
    names: &[String],
    header: &TableHeader<'_>,
    change: &Change<'_>,
    meaning: NewValues,
) -> String {
    let table = format!("main.{}", quote_identifier(Target::of(header).table));
    let fields = |record: Option<Record<'_>>| {
        let values = record
            .into_iter()
            .flat_map(defined)
            .skip(usize::from(meaning == NewValues::Appended));
        Vec::from_iter(values.map(|(n, value)| {
            (
                header.is_key(n),
                quote_identifier(&names[n]),
                sql_literal(&value),
            )
        }))
    };
    let old = fields(change.old)
        .into_iter()
        .filter(|(is_key, ..)| *is_key || meaning == NewValues::Exact);
    let mut tests = Vec::from_iter(old.map(|(is_key, name, value)| match is_key {
        true => format!("{name} = {value}"),
        false if value.contains('\'') => format!("{name} IS {value} COLLATE BINARY"),
        false => format!("{name} IS {value}"),
    }));
    let new = fields(change.new)
        .into_iter()
        .map(|(_, name, value)| (name, value));
    if change.new.is_none() {
        return format!("DELETE FROM {table} WHERE {}", tests.join(" AND "));
    } else if change.old.is_none() {
        let (mut names, mut values): (Vec<_>, Vec<_>) = new.unzip();
        if let NewValues::Restored(rowid) = meaning {
            names.push(rowid.column.into());
            values.push(rowid.expression(&table, &rowid.value.to_string()));
        }
        return format!(
            "INSERT OR ABORT INTO {table}({}) VALUES ({})",
            names.join(", "),
            values.join(", ")
        );
    }
    let sets = Vec::from_iter(new.map(|(name, value)| {
        if meaning == NewValues::Exact {
            return format!("{name} = {value}");
        }
        tests.push(format!("typeof({name}) IN ('integer', 'real')"));
        format!("{name} = {name} + {value}")
    }));
    format!(
        "UPDATE OR ABORT {table} SET {} WHERE {}",
        sets.join(", "),
        tests.join(" AND ")
    )
}
