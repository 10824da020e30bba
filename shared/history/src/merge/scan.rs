//! Reads a table of a snapshot.

use maniac_base::Value;
use maniac_sqlite_format::{Database, FormatError, Rows, Selection, Table, TreeWalk};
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

/// Counts the rows of a table, but no more than `limit`.
pub fn count_rows(snapshot: &Snapshot, table: &Table, limit: u64) -> Result<u64, HistoryError> {
    let count = || -> Result<u64, FormatError> {
        let Some(db) = Database::open(snapshot)? else { return Ok(0) };
        let (mut cells, mut count) = (TreeWalk::new(&db, table.root)?, 0);
        while count < limit && cells.next()?.is_some() {
            count += 1;
        }
        Ok(count)
    };
    count().map_err(|source| HistoryError::Schema { version: snapshot.version(), source })
}
