//! Removes deleted rows from the free space of a lake's catalog. They include the minimum and the
//! maximum of each deleted file, which are values of the mirror's tables.

use maniac_base::Kind;
use maniac_duckdb_host::{Fault, Session};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Joined, ident, literal, sql};

use crate::{CatalogLocation, Target};

/// The catalog's tables that have values of rows, as statistics or in the paths of partitions.
const TABLES_WITH_VALUES: [&str; 6] = [
    "ducklake_data_file",
    "ducklake_delete_file",
    "ducklake_file_column_stats",
    "ducklake_file_partition_value",
    "ducklake_files_scheduled_for_deletion",
    "ducklake_table_column_stats",
];

/// Returns true if [`vacuum_catalog`] removes deleted rows from the target's own file or server.
/// DuckDB has no statement that does it for a file of DuckDB.
pub fn can_vacuum(target: &Target) -> bool {
    let can_vacuum_sqlite = !Fault::SqliteQueryNeedsRows.is_present();
    target.is_in_postgres() || (target.is_in_sqlite() && can_vacuum_sqlite)
}

/// Vacuums a lake's catalog, if [that is possible](can_vacuum).
///
/// # Errors
/// Returns `Busy` if a reader keeps SQLite's former pages, or the error of a statement.
pub fn vacuum_catalog(session: &Session, target: &Target) -> Result<()> {
    match &target.location {
        Some(location) if location.is_postgres => vacuum_postgres(session, location),
        Some(location) if can_vacuum(target) => vacuum_sqlite(session, location),
        _ => Ok(()),
    }
}

fn vacuum_sqlite(session: &Session, location: &CatalogLocation) -> Result<()> {
    let run = |statement: &str| {
        session.value(&sql!(
            "SELECT #1::VARCHAR FROM sqlite_query({}, {})",
            literal(&location.catalog),
            literal(statement)
        ))
    };
    // DuckDB opens a transaction on each connection to SQLite, in which VACUUM cannot run. So end
    // that transaction, and begin another for DuckDB to commit.
    let is_busy = session.in_transaction(|| {
        run("COMMIT")?;
        let is_busy = run("VACUUM").and_then(|_| run("PRAGMA wal_checkpoint(TRUNCATE)"));
        run("BEGIN")?;
        is_busy
    })?;
    if is_busy.as_deref() == Some("0") {
        return Ok(());
    }
    Err(Error::with_kind(
        Kind::Busy,
        "the lake's catalog is not erased yet, because a transaction still reads it: call \
         maniac_erase again, from a session whose default database is not the lake",
    ))
}

fn vacuum_postgres(session: &Session, location: &CatalogLocation) -> Result<()> {
    let tables = TABLES_WITH_VALUES.map(|table| sql!("{}.{table}", ident(&location.schema)));
    let statement = sql!("VACUUM FULL {}", tables.iter().joined(", "));
    session.run(&sql!(
        "CALL postgres_execute({}, {}, use_transaction := false)",
        literal(&location.catalog),
        literal(statement.as_str())
    ))?;
    Ok(())
}
