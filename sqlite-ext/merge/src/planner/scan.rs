//! Counts the rows of a table, and reads the changes of a changeset.

use maniac_changeset::{Change, ChangesetError, Item, Reader, TableHeader};
use maniac_history::HistoryError;
use maniac_sqlite_format::{Database, FormatError, Table, TreeWalk};
use maniac_store::Snapshot;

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

/// Passes the callback each change of a changeset, with the header of its table.
pub fn each<'c>(changeset: &'c [u8], call: &mut dyn FnMut(TableHeader<'c>, Change<'c>)) -> Result<(), ChangesetError> {
    let mut table = None;
    for item in Reader::new(changeset) {
        match (item?, table) {
            (Item::Table(header), _) => table = Some(header),
            (Item::Change(change), Some(header)) => call(header, change),
            (Item::Change(_), None) => {}
        }
    }
    Ok(())
}
