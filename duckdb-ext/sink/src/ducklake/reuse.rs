//! Replaces the rows and columns of a lake's table without replacing the table
//! (docs/design/lakes.md#the-change-feed).
//!
//! The lake's change feed, `table_changes`, follows a table's id. If a reload dropped the table and
//! created another, the feed would show every row as inserted, and none as deleted. A column's type
//! is therefore widened in place, which DuckLake calls a promotion.

use maniac_model::error::Result;
use maniac_model::sql::{Name, Sql, ident, sql};

use super::layout::has_order;
use super::upgrade::inlined_tables;
use crate::Connection;

/// A column that is about to be dropped has this name, followed by a number.
const OBSOLETE_COLUMN: &str = "_maniac_obsolete_";
const STAGING_TABLE: &str = "temp.main._maniac_replacement";

/// The name and the type of a column, as DESCRIBE prints them.
#[derive(Clone, Debug, PartialEq)]
pub struct ColumnDefinition {
    /// The unquoted name.
    pub name: String,
    /// The SQL type.
    pub data_type: Sql,
}

impl ColumnDefinition {
    /// Returns the columns of a table or query.
    ///
    /// # Errors
    /// Fails if DuckDB cannot bind `relation`.
    pub fn describe(connection: &Connection, relation: &Sql) -> Result<Vec<ColumnDefinition>> {
        let mut columns = Vec::new();
        for row in connection.session.query(&sql!("DESCRIBE {relation}"))? {
            if let [Some(name), Some(data_type), ..] = row.as_slice() {
                columns.push(ColumnDefinition {
                    name: name.clone(),
                    data_type: Sql::unchecked(data_type),
                });
            }
        }
        Ok(columns)
    }
}

/// Returns true if `table` is a committed table of a lake whose rows can be deleted. DuckLake
/// cannot delete from a table that lacks a file, and only a drop removes an earlier release's
/// inlined rows.
///
/// # Errors
/// Fails if the catalog or the lake's storage cannot be read.
pub fn is_reusable(connection: &Connection, table: &str) -> Result<bool> {
    if !connection.target.is_lake() || !connection.has_table(table) {
        return Ok(false);
    }
    has_deletable_rows(connection, table)
}

/// Like [`is_reusable`], for the table that has this name in the committed catalog.
pub(super) fn has_deletable_rows(connection: &Connection, table: &str) -> Result<bool> {
    // Only a connection to a lake has a `Continuity`, which knows the lake's files.
    let Some(continuity) = &connection.continuity else {
        return Ok(false);
    };
    let is_complete = continuity
        .lock()
        .files()
        .is_complete(&connection.session, table)?;
    Ok(is_complete && !inlined_tables(connection)?.contains(table))
}

/// Deletes all rows of a reusable table, and gives it these columns. `layout` has the clauses of
/// ALTER TABLE that set its partitions and its order. If it has no partitions, the present ones
/// stay.
///
/// # Errors
/// Fails if DuckDB rejects a statement. The caller must then roll back.
pub fn clear_table(
    connection: &Connection,
    table: &Name,
    columns: &[ColumnDefinition],
    layout: &[Sql],
) -> Result<()> {
    let session = &connection.session;
    let name = connection.target.table(table);
    // The deletion may take minutes without being reported as stuck.
    let _bulk = session.activity().bulk_work();
    // The index from keys to rowids describes the rows that are about to be deleted.
    connection.locators.forget(table);
    connection
        .target
        .change(session, &sql!("DELETE FROM {name}"))?;

    // DuckLake cannot drop a column that the layout uses, and forgets a layout that the transaction
    // sets after resetting one (findings/ducklake-reset-discards-new-order.sh). So the new layout
    // replaces the old one directly, while the table has the columns of both.
    let obsolete_columns = add_columns(connection, &name, columns)?;
    if !has_order(layout) {
        session.run(&sql!("ALTER TABLE {name} RESET SORTED BY"))?;
    }
    for clause in layout {
        session.run(&sql!("ALTER TABLE {name} {clause}"))?;
    }
    for column in obsolete_columns {
        session.run(&sql!("ALTER TABLE {name} DROP COLUMN {column}"))?;
    }
    Ok(())
}

/// Like CREATE OR REPLACE TABLE, but keeps a lake's table. `query` may read the table itself.
///
/// # Errors
/// Fails if DuckDB rejects a statement. The caller must then roll back.
pub fn replace_rows(connection: &Connection, table: &Name, query: &Sql) -> Result<()> {
    let session = &connection.session;
    let name = connection.target.table(table);
    if !is_reusable(connection, table)? {
        session.run(&sql!("CREATE OR REPLACE TABLE {name} AS {query}"))?;
        return Ok(());
    }
    // The rows are staged first, because the query may read the table that is emptied next.
    session.run(&sql!(
        "CREATE OR REPLACE TEMP TABLE {STAGING_TABLE} AS {query}"
    ))?;
    let columns = ColumnDefinition::describe(connection, &Sql::new(STAGING_TABLE))?;
    // The empty layout leaves the table's partitions as they are.
    clear_table(connection, table, &columns, &[])?;
    session.run(&sql!("INSERT INTO {name} FROM {STAGING_TABLE}"))?;
    session.run(&sql!("DROP TABLE {STAGING_TABLE}"))?;
    Ok(())
}

/// Gives an empty table all of `new_columns`. Returns the new names of its other columns, which
/// the caller must drop.
///
/// The feed shows earlier values only in the columns that stay, so as many stay as possible.
/// DuckLake adds columns only at the end, so those after a new one are new too.
fn add_columns(
    connection: &Connection,
    table: &Sql,
    new_columns: &[ColumnDefinition],
) -> Result<Vec<Sql>> {
    let alter = |clause: Sql| {
        connection
            .session
            .run(&sql!("ALTER TABLE {table} {clause}"))
    };
    let present = ColumnDefinition::describe(connection, table)?;

    // Keep the longest prefix of the new columns that the table already has in that order.
    let mut remaining = present.iter();
    let mut kept = Vec::new();
    for column in new_columns {
        match remaining.find(|old| old.name == column.name) {
            Some(old) if old == column || promote(connection, table, old, column)? => {
                kept.push(old)
            }
            _ => break,
        }
    }

    let mut obsolete_columns = Vec::new();
    for old in present.iter().filter(|old| !kept.contains(old)) {
        let obsolete = sql!("{OBSOLETE_COLUMN}{}", obsolete_columns.len());
        alter(sql!("RENAME COLUMN {} TO {obsolete}", ident(&old.name)))?;
        obsolete_columns.push(obsolete);
    }
    for column in &new_columns[kept.len()..] {
        alter(sql!(
            "ADD COLUMN {} {}",
            ident(&column.name),
            column.data_type
        ))?;
    }
    Ok(obsolete_columns)
}

/// Changes a column's type in place, and returns true, if DuckLake can do that.
fn promote(
    connection: &Connection,
    table: &Sql,
    old: &ColumnDefinition,
    new: &ColumnDefinition,
) -> Result<bool> {
    // DuckLake also allows changes such as from VARCHAR to JSON, after which the feed could not
    // convert the deleted values. So only numbers and times are promoted.
    let is_of = |kinds: &[&str], column: &ColumnDefinition| {
        let kind = column.data_type.split('(').next().unwrap_or_default();
        kinds.contains(&kind)
    };
    const INTEGERS: [&str; 4] = ["TINYINT", "SMALLINT", "INTEGER", "BIGINT"];
    const FRACTIONS: [&str; 3] = ["DECIMAL", "FLOAT", "DOUBLE"];
    let is_number = |column| is_of(&INTEGERS, column) || is_of(&FRACTIONS, column);
    let are_numbers = is_number(old) && is_number(new);
    let counts_booleans = is_of(&["BOOLEAN"], old) && is_of(&INTEGERS, new);
    let are_times = is_of(&["DATE"], old) && is_of(&["TIMESTAMP"], new);
    if !are_numbers && !counts_booleans && !are_times {
        return Ok(false);
    }

    // DuckLake promotes a type to another if that is the common type of the two.
    let common = connection.session.value(&sql!(
        "SELECT typeof([NULL::{}, NULL::{}][1])",
        old.data_type,
        new.data_type
    ))?;
    if common.as_deref() != Some(new.data_type.as_str()) {
        return Ok(false);
    }
    connection.session.run(&sql!(
        "ALTER TABLE {table} ALTER COLUMN {} TYPE {}",
        ident(&new.name),
        new.data_type
    ))?;
    Ok(true)
}
