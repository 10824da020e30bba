//! Counts the rows of a table, and reads the changes between snapshots.

use maniac_diff::{TableMatch, list_table};
use maniac_history::{HistoryError, Pieces, difference_in_pieces};
use maniac_sqlite_format::{Database, FormatError, Table, TreeWalk};
use maniac_store::Snapshot;

use crate::error::MergeError;
use crate::spool::Spool;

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

/// Returns the row changes between two snapshots, and true if their schemas differ.
pub fn changes(from: &Snapshot, to: &Snapshot) -> Result<(Spool, bool), MergeError> {
    let ((schema, mut pieces), mut spool) = (difference_in_pieces(from, to)?, Spool::new(to.store()));
    pieces.try_for_each(|piece| spool.extend(&piece?))?;
    Ok((spool, !schema.is_empty()))
}

/// Appends the changes of one table. Without an old table, they insert all rows.
pub fn append_table(from: &Snapshot, to: &Snapshot, pair: &TableMatch, out: &mut Spool) -> Result<(), MergeError> {
    let rows = list_table(from, to, pair).map_err(|source| HistoryError::Diff { version: to.version(), source })?;
    Pieces::Listed(rows, Box::new([from.clone(), to.clone()])).try_for_each(|piece| out.extend(&piece?))
}
