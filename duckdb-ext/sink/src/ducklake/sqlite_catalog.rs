//! Switches a lake's catalog in SQLite to WAL mode (docs/design/lakes.md#catalogs-in-sqlite).

use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{literal, sql};

use crate::{CatalogLocation, Target};

/// The name under which the catalog's file is attached while its journal mode changes.
const ALIAS: &str = "_maniac_lake_catalog";

/// Switches the catalog's file to WAL mode, or fails with advice.
///
/// In another journal mode, a commit that meets a reader fails, and leaves the file locked until
/// the process ends. WAL mode is stored in the file, so any connection can select it.
pub(crate) fn require_wal(
    session: &Session,
    target: &Target,
    location: &CatalogLocation,
) -> Result<()> {
    let file = ask(
        session,
        &location.catalog,
        "SELECT file FROM pragma_database_list",
    )?;
    // A catalog in memory has no other readers.
    if file.is_empty() || is_in_wal_mode(session, &location.catalog)? {
        return Ok(());
    }
    let mut cause = String::new();
    if let Err(error) = select_wal_mode(session, &file) {
        cause = format!(" ({})", error.summary());
    }
    // The lake's connections undo the change if it was attached with another journal mode, so the
    // mode is checked again.
    if is_in_wal_mode(session, &location.catalog)? {
        return Ok(());
    }
    Err(Error::input(format!(
        "the catalog {file} is not in WAL mode, so a reader could block it for good{cause}: end its \
         readers' transactions, run DETACH {0}, and attach {0} again with META_JOURNAL_MODE 'WAL'",
        target.catalog
    )))
}

fn select_wal_mode(session: &Session, file: &str) -> Result<()> {
    session.run(&sql!(
        "ATTACH {} AS {ALIAS} (TYPE sqlite, JOURNAL_MODE 'WAL')",
        literal(file)
    ))?;
    // DuckDB opens the file only for the first query, so one must run before the DETACH.
    let opened = is_in_wal_mode(session, ALIAS);
    session.run(&sql!("DETACH {ALIAS}"))?;
    opened?;
    Ok(())
}

fn is_in_wal_mode(session: &Session, database: &str) -> Result<bool> {
    Ok(ask(session, database, "SELECT * FROM pragma_journal_mode")? == "wal")
}

/// Runs a query in SQLite, and returns its first value.
pub(super) fn ask(session: &Session, database: &str, query: &str) -> Result<String> {
    let statement = sql!(
        "FROM sqlite_query({}, {})",
        literal(database),
        literal(query)
    );
    // The function uses the SQLite connection of the transaction in which it was prepared, so
    // preparing and running it must share one transaction.
    let value = session.in_transaction(|| session.value(&statement))?;
    Ok(value.unwrap_or_default())
}
