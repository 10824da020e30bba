//! Reads a table of a snapshot.

use maniac_base::Value;
use maniac_sqlite_format::{Database, FormatError, Rows, Selection, Table};
use maniac_store::Snapshot;

use crate::HistoryError;

/// Passes the callback the rowid and the values of each row, omitting generated columns.
pub fn each_row(
    snapshot: &Snapshot,
    table: &Table,
    call: &mut dyn FnMut(i64, Vec<Value<'_>>),
) -> Result<(), HistoryError> {
    let mut read = || -> Result<(), FormatError> {
        let Some(db) = Database::open(snapshot)? else { return Ok(()) };
        let mut rows = Rows::new(&db, table, Selection::Changeset)?;
        while let Some(row) = rows.next()? {
            call(row.rowid, row.values().collect());
        }
        Ok(())
    };
    read().map_err(|source| HistoryError::Schema { version: snapshot.version(), source })
}
