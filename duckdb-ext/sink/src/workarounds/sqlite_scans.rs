//! Works around [`Fault::SqliteScanLeavesTransaction`] (docs/design/lakes.md#catalogs-in-sqlite).
//!
//! With several threads, the scanner takes a table's range of rowids from its transaction, and
//! reads that range on a new connection. A commit replaces the row of a delete file by one beyond
//! the range. A query that overlaps the commit thus finds neither, and returns the deleted rows.

use maniac_duckdb_host::{Fault, Session};
use maniac_model::error::{Error, Result};
use maniac_model::sql::sql;

use crate::Target;

const SINGLE_THREADED_SCANS: &str = "sqlite_disable_multithreaded_scans";

/// Protects the readers in this process. The setting must be global, because DuckLake reads its
/// catalog on connections of its own.
pub(crate) fn require_single_thread(session: &Session, target: &Target) -> Result<()> {
    if !target.is_in_sqlite() || !Fault::SqliteScanLeavesTransaction.is_present() {
        return Ok(());
    }
    let current = session.value(&sql!(
        "SELECT current_setting('{SINGLE_THREADED_SCANS}')::VARCHAR"
    ))?;
    if current.as_deref() == Some("true") {
        return Ok(());
    }
    let statement = sql!("SET GLOBAL {SINGLE_THREADED_SCANS} = true");
    if let Err(error) = session.run(&statement) {
        return Err(Error::input(format!(
            "the catalog of {} is in SQLite, and a query that overlaps a commit would return deleted \
             rows: run {statement} before you set lock_configuration ({})",
            target.catalog,
            error.summary()
        )));
    }
    Ok(())
}
