//! Writes delta tables, which override rows of a base table.
//!
//! A *delta* has the column `_maniac_gone`, followed by the base table's columns. Each delta row
//! hides the base rows with the same key. It is either the key's new row, or a *tombstone*, in
//! which that column is true, and which says that the key has no row.
//!
//! Deltas let a view show changes on top of a table that the mirror must not write: a snapshot of a
//! lake, or another mirror's table. In this file, `table` describes the base table, and `name` is
//! the name of the delta.

use std::iter::once;

use super::netting::{Net, NetTable};
use super::rows_job::register_rows;
use super::upsert::{self, Outcome, Search, has_row_filter};
use crate::Connection;
use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, MirrorColumn, MirrorTable};
use maniac_model::source::{Row, Value};
use maniac_model::sql::{Joined, Sql, ident, sql};

/// The column that is true for a tombstone.
pub(crate) const GONE: &str = "_maniac_gone";

/// Returns true if the table can have a delta, which requires that no column is named
/// `_maniac_gone`.
pub fn is_possible(table: &MirrorTable) -> bool {
    !table.output_columns().iter().any(|(name, _)| *name == GONE)
}

pub(crate) fn create(connection: &Connection, table: &MirrorTable, name: &str) -> Result<()> {
    create_with(connection, table, name, ColumnType::Boolean)
}

/// Creates a delta whose `GONE` column has the given type.
pub(crate) fn create_with(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
    name: &str,
    gone: ColumnType,
) -> Result<()> {
    let typed: Vec<Sql> = table
        .output_columns()
        .iter()
        .map(|(name, kind)| sql!("{} {kind}", ident(name)))
        .collect();
    session.run(&sql!(
        "CREATE TABLE {} ({GONE} {gone}, {})",
        target.table(name),
        typed.iter().joined(", ")
    ))?;
    Ok(())
}

/// Inserts a tombstone for each key.
pub(crate) fn hide(
    connection: &Connection,
    table: &MirrorTable,
    name: &str,
    keys: &[&[Value]],
) -> Result<()> {
    add_keys(connection, table, name, keys, KeyRow::Tombstone, None)
}

/// Inserts a tombstone for each key that is not in the delta yet.
pub(crate) fn hide_new(
    connection: &Connection,
    table: &MirrorTable,
    name: &str,
    keys: &[&[Value]],
) -> Result<()> {
    let join = sql!(
        "ANTI JOIN {} USING ({})",
        connection.target.table(name),
        table.key_list()
    );
    add_keys(connection, table, name, keys, KeyRow::Tombstone, Some(join))
}

/// A row of a delta that has only a key.
#[derive(Clone, Copy)]
pub(crate) enum KeyRow {
    Tombstone,
    /// The mark of a key that has changed in this version.
    Mark(Version),
}

/// Inserts a row for each key. `join` is a clause that filters them.
pub(crate) fn add_keys(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
    name: &str,
    keys: &[&[Value]],
    row: KeyRow,
    join: Option<Sql>,
) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    let (kind, gone) = match row {
        KeyRow::Tombstone => (ColumnType::Boolean, 1),
        KeyRow::Mark(version) => (ColumnType::BigInt, version.0 as i64),
    };
    let rows = keys
        .iter()
        .map(|key| {
            once(Value::Integer(gone))
                .chain(key.iter().cloned())
                .collect()
        })
        .collect();
    // `from` yields the rows to SQL for as long as `_handle` lives.
    let (_handle, from) = register_rows(
        session,
        delta_table(table, name, kind, table.key_columns()),
        rows,
    )?;
    let has_join = join.is_some();
    let join = join.unwrap_or_default();
    let insert = sql!(
        "INSERT INTO {} ({GONE}, {}) FROM {from} {join}",
        target.table(name),
        table.key_list()
    );
    // `run_recurring` caches the plan. That is impossible in a lake, and unsafe for a join, whose
    // plan depends on the statistics of the moment.
    if target.is_lake() || has_join {
        session.run(&insert)?;
    } else {
        session.run_recurring(&insert)?;
    }
    Ok(())
}

/// Describes a keyless table that consists of `GONE` and `columns`.
fn delta_table<'t>(
    table: &MirrorTable,
    name: &str,
    column_type: ColumnType,
    columns: impl Iterator<Item = &'t MirrorColumn>,
) -> MirrorTable {
    let gone = MirrorColumn {
        name: GONE.into(),
        column_type,
        ..MirrorColumn::default()
    };
    let source = table.source.clone();
    let columns = once(gone).chain(columns.cloned()).collect();
    MirrorTable {
        source,
        name: name.into(),
        columns,
        key: Vec::new(),
        key_is_rowid: false,
        projection: None,
    }
}

/// Returns the table's visible columns as a select list.
pub fn columns_of(table: &MirrorTable) -> Sql {
    table
        .output_columns()
        .iter()
        .map(|(name, _)| ident(name))
        .joined(", ")
}

/// Applies a table's changes to its delta. Returns `Outcome::Diverged`, after which the caller
/// reloads the table, if a change lacks some of its row's values.
pub(crate) fn write(
    connection: &Connection,
    table: &MirrorTable,
    name: &str,
    search: Search,
    changes: &NetTable,
) -> Result<Outcome> {
    // A patch (a partial row) remains only if the applier did not find its full row in the source.
    if changes.has_patches() {
        return Ok(Outcome::Diverged);
    }
    let keys = changes.keys(|_| true);
    if keys.is_empty() {
        return Ok(Outcome::Applied);
    }

    // Remove the delta's earlier rows and tombstones for these keys.
    let delta = MirrorTable {
        name: name.into(),
        ..table.clone()
    };
    upsert::delete_by(connection, &delta, search, &keys)?;

    // Without a projection, the table has no mapping, and the source's rows are stored as they are.
    if table.projection.is_none() {
        append(connection, table, name, changes)?;
        return Ok(Outcome::Applied);
    }

    // A row filter may drop the new version of any row, so then every key gets a tombstone.
    let hidden_keys = changes.keys(|net| matches!(net, Net::Delete) || has_row_filter(table));
    hide(connection, table, name, &hidden_keys)?;
    // `mapped` is a relation with the new rows after the mapping. None of them is a tombstone.
    if let Some(rows) = &changes.mapped {
        connection.session.run(&sql!(
            "INSERT INTO {} SELECT false, * FROM {rows}",
            connection.target.table(name)
        ))?;
    }
    Ok(Outcome::Applied)
}

/// Inserts the new rows, and a tombstone for each deletion.
fn append(
    connection: &Connection,
    table: &MirrorTable,
    name: &str,
    changes: &NetTable,
) -> Result<()> {
    let rows: Vec<Row> = changes
        .changes
        .iter()
        .map(|(key, net)| delta_row(table, key, net))
        .collect();
    upsert::append(
        connection,
        &delta_table(table, name, ColumnType::Boolean, table.columns.iter()),
        rows.iter(),
    )
}

/// Returns the `GONE` flag followed by the new row. A tombstone is NULL outside the key.
fn delta_row(table: &MirrorTable, key: &Row, net: &Net) -> Row {
    let value = |index: usize| match net.row() {
        Some(row) => row.get(index),
        None => key.get(table.key.iter().position(|part| *part == index)?),
    };
    let is_gone = net.row().is_none();
    let values = (0..table.columns.len()).map(|index| value(index).cloned().unwrap_or(Value::Null));
    once(Value::Integer(is_gone.into())).chain(values).collect()
}
