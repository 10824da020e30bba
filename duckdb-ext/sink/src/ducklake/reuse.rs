//! Replaces the rows and columns of a lake's table without replacing the table
//! (docs/design/lakes.md#the-change-feed).
//!
//! `table_changes` follows a table's id. If a reload dropped the table and created another, the
//! feed would show every row as inserted, and none as deleted.
//!
//! That function is the lake's *change feed*. A *layout* is a table's partitioning and sort order.
//! To *promote* a column is to widen its type in place.

use maniac_model::error::Result;
use maniac_model::sql::{Sql, ident, literal, sql};

use super::upgrade::inlined_tables;
use crate::Connection;

/// Keeps a table from having no columns while all of its own are replaced.
const PLACEHOLDER_COLUMN: &str = "_maniac_placeholder";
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
    if !connection.target.lake || !connection.has_table(table) {
        return Ok(false);
    }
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

/// Returns true if one of these clauses of ALTER TABLE sets partitions.
pub(super) fn has_partitions(layout: &[Sql]) -> bool {
    layout
        .iter()
        .any(|clause| clause.starts_with("SET PARTITIONED BY"))
}

/// Returns true if the committed table of this name has partitions.
pub(super) fn is_partitioned(connection: &Connection, table: &str) -> Result<bool> {
    let catalog = connection.target.metadata();
    let partition_columns = connection.session.count(&sql!(
        "{catalog}.ducklake_partition_column JOIN {catalog}.ducklake_partition_info AS info USING (partition_id, table_id) \
         JOIN {catalog}.ducklake_table AS t USING (table_id) \
         WHERE info.end_snapshot IS NULL AND t.end_snapshot IS NULL AND table_name = {} AND schema_id = {}",
        literal(table),
        connection.target.schema_id()
    ))?;
    Ok(partition_columns > 0)
}

/// Deletes all rows of a reusable table, and gives it these columns. `layout` has the clauses of
/// ALTER TABLE that set its partitions and its order. If it has no partitions, the present ones
/// stay.
///
/// # Errors
/// Fails if DuckDB rejects a statement. The caller must then roll back.
pub fn clear_table(
    connection: &Connection,
    table: &str,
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

    // DuckLake cannot drop a column that the layout uses, so the layout is removed first.
    if has_partitions(layout) {
        session.run(&sql!("ALTER TABLE {name} RESET PARTITIONED BY"))?;
    }
    session.run(&sql!("ALTER TABLE {name} RESET SORTED BY"))?;
    set_columns(connection, &name, columns)?;
    for clause in layout {
        session.run(&sql!("ALTER TABLE {name} {clause}"))?;
    }
    Ok(())
}

/// Like CREATE OR REPLACE TABLE, but keeps a lake's table. `query` may read the table itself.
///
/// # Errors
/// Fails if DuckDB rejects a statement. The caller must then roll back.
pub fn replace_rows(connection: &Connection, table: &str, query: &Sql) -> Result<()> {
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

/// Alters an empty table. The feed shows earlier values only in the columns that stay, so as many
/// stay as possible. DuckLake adds columns only at the end, so those after a new one are new too.
fn set_columns(
    connection: &Connection,
    table: &Sql,
    new_columns: &[ColumnDefinition],
) -> Result<()> {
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

    // A table must always have a column, so a placeholder stays while all others are replaced.
    if kept.is_empty() {
        alter(sql!("ADD COLUMN {PLACEHOLDER_COLUMN} BOOLEAN"))?;
    }
    for old in present.iter().filter(|old| !kept.contains(old)) {
        alter(sql!("DROP COLUMN {}", ident(&old.name)))?;
    }
    for column in &new_columns[kept.len()..] {
        alter(sql!(
            "ADD COLUMN {} {}",
            ident(&column.name),
            column.data_type
        ))?;
    }
    if kept.is_empty() {
        alter(sql!("DROP COLUMN {PLACEHOLDER_COLUMN}"))?;
    }
    Ok(())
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
