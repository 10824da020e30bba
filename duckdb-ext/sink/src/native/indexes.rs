//! Creates and drops the secondary indexes that a [`Mapping`](maniac_model::schema::Mapping)
//! declares (docs/design/mappings.md#secondary-indexes).

use crate::{Connection, Wal};
use maniac_duckdb_host::Fault;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Name, ident, literals, sql};

const PREFIX: &str = "_maniac_secondary_";

/// Returns the name and the column of each index. A rowid has the index of the primary key.
fn declared(table: &MirrorTable) -> impl Iterator<Item = (String, &str)> {
    let is_rowid =
        |column: &str| table.key_is_rowid && table.key_columns().any(|key| key.name == column);
    let columns = table
        .indexed_columns()
        .filter(move |column| !is_rowid(column));
    columns
        .enumerate()
        .map(|(n, column)| (format!("{PREFIX}{n}_{}", table.name), column))
}

/// Indexes a table that the current transaction has created. An older table may have deleted rows
/// that a reader still sees, and DuckDB 1.5 fails fatally when it later misses them in the index.
pub(super) fn create(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
) -> Result<()> {
    for (name, column) in declared(table) {
        session.run(&sql!(
            "CREATE INDEX {} ON {} ({})",
            ident(&name),
            target.table(&table.name),
            ident(column)
        ))?;
    }
    Ok(())
}

/// Drops a table's indexes, with which DuckDB would refuse to rename it.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn remove(connection: &Connection, table: &MirrorTable) -> Result<()> {
    for (name, _) in declared(table) {
        drop_index(connection, &name)?;
    }
    Ok(())
}

/// Drops the indexes of mapped tables and of materialized views if DuckDB may have damaged them
/// while the mirror was detached. Returns the names of those that remain. `view_tables` names the
/// tables that store materialized views.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn drop_untrusted(connection: &Connection, view_tables: &[Name]) -> Result<Vec<String>> {
    let Connection {
        session, target, ..
    } = connection;
    let query = sql!(
        "SELECT index_name FROM {} WHERE starts_with(index_name, '{PREFIX}') OR list_contains([{}], table_name)",
        target.listing("indexes"),
        literals(view_tables)
    );
    // The listing visits all attached databases, which is unsafe beside a transaction in a lake.
    let rows = session.with_lakes_paused(|session| session.query(&query))?;
    let mut present: Vec<String> = rows.into_iter().flatten().flatten().collect();
    if Fault::IndexLosesReplayedEntries.is_present() {
        for name in present.drain(..) {
            drop_index(connection, &name)?;
        }
    }
    Ok(present)
}

/// Returns true if all indexes of a table are among the names in `present`.
pub fn are_present(table: &MirrorTable, present: &[String]) -> bool {
    declared(table).all(|(name, _)| present.contains(&name))
}

/// Tries a checkpoint if DuckDB could lose the index entries that are in its write-ahead log.
///
/// # Errors
/// Fails if the checkpoint fails for another reason than a concurrent transaction.
pub fn persist(connection: &Connection, wal: &Wal) -> Result<()> {
    if wal.size() > 0 && Fault::IndexLosesReplayedEntries.is_present() {
        wal.checkpoint(&connection.session)?;
    }
    Ok(())
}

fn drop_index(
    Connection {
        session, target, ..
    }: &Connection,
    name: &str,
) -> Result<()> {
    session.run(&sql!("DROP INDEX IF EXISTS {}", target.table(name)))?;
    Ok(())
}
