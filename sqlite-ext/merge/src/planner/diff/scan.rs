//! Counts the rows of a table, and reads the changes between snapshots.

use std::sync::Arc;

use maniac_base::PageSource;
use maniac_changeset::{Group, invert};
use maniac_diff::{TableMatch, list_table};
use maniac_history::{HistoryError, Pieces, difference_in_pieces};
use maniac_sqlite_format::{Database, FormatError, Table, TreeWalk};
use maniac_store::Snapshot;

use crate::error::MergeError;
use crate::spool::{Spool, each};

/// The most bytes of changesets that are combined in memory.
const MAX_LOGGED_BYTES: usize = 1 << 20;
/// Reading a log entry costs about as much as locating this many pages in their b-trees.
const PAGES_PER_ENTRY: usize = 64;
/// This many entries are read however small the database is.
const MIN_ENTRIES: usize = 16;

/// Counts the rows of a table, but no more than `limit`.
pub(crate) fn count_rows(
    snapshot: &Snapshot,
    table: &Table,
    limit: u64,
) -> Result<u64, HistoryError> {
    let count = || -> Result<u64, FormatError> {
        // An empty database has no header, and no rows.
        let Some(db) = Database::open(snapshot)? else {
            return Ok(0);
        };
        let mut cells = TreeWalk::new(&db, table.root)?;
        let mut count = 0;
        while count < limit && cells.next()?.is_some() {
            count += 1;
        }
        Ok(count)
    };
    count().map_err(|source| HistoryError::Schema {
        version: snapshot.version(),
        source,
    })
}

/// Returns the row changes between two snapshots, and true if their schemas differ.
pub(crate) fn changes(from: &Snapshot, to: &Snapshot) -> Result<(Spool, bool), MergeError> {
    let (schema, pieces) = difference_in_pieces(from, to)?;
    let mut spool = Spool::new(to.store());
    for piece in pieces {
        spool.extend(&piece?)?;
    }
    Ok((spool, !schema.is_empty()))
}

/// Like [`changes`], but combines a few small transactions of one branch from the log. A comparison
/// would read all interior pages of their tables.
pub(crate) fn recent_changes(from: &Snapshot, to: &Snapshot) -> Result<(Spool, bool), MergeError> {
    // The edits of a draft are not in the log. An undo goes back in time, so its changes are the
    // inverse of the logged ones.
    let net = if to.is_draft() {
        None
    } else if from.version() <= to.version() {
        logged(from, to)
    } else {
        match logged(to, from) {
            Some(forward) => Some(invert(&forward)?),
            None => None,
        }
    };
    let Some(net) = net else {
        return changes(from, to);
    };
    let mut spool = Spool::new(to.store());
    each(&net, |header, change| spool.push(&header, &change))?;
    // `logged` accepts no change of the schema.
    Ok((spool, false))
}

/// Combines the logged changesets between two versions of one branch. Returns `None` if they are
/// too many or too large, change the schema, or are incomplete or unreadable.
fn logged(older: &Snapshot, newer: &Snapshot) -> Option<Vec<u8>> {
    let mut group = Group::new();
    let mut at = older.version();
    let mut bytes = 0;
    let branch = newer.branch();
    if branch != older.branch() {
        return None;
    }
    let entries = newer
        .store()
        .entries(branch, at)
        .ok()?
        .up_to(newer.version())
        .transactions();
    for entry in entries.take(MIN_ENTRIES + newer.page_count() as usize / PAGES_PER_ENTRY) {
        let entry = entry.ok()?;
        bytes += entry.changeset.len();
        // The log may omit a changeset, or store only the positions of its rows.
        let is_whole = !entry.derived && entry.references.is_none() && entry.unreadable.is_empty();
        // An entry that builds on a later version than `at` shows a gap in the log.
        if !is_whole || !entry.schema.is_empty() || entry.base > at || bytes > MAX_LOGGED_BYTES {
            return None;
        }
        group.add(&entry.changeset).ok()?;
        at = entry.version;
    }
    // The limit on entries may have ended the loop early.
    (at == newer.version()).then(|| group.finish())
}

/// Appends the changes of one table. Without an old table, they insert all rows.
pub(crate) fn append_table(
    from: &Snapshot,
    to: &Snapshot,
    pair: &TableMatch,
    out: &mut Spool,
) -> Result<(), MergeError> {
    let rows = list_table(from, to, pair).map_err(|source| HistoryError::Diff {
        version: to.version(),
        source,
    })?;
    for piece in Pieces::Listed(rows, Box::new([from.clone(), to.clone()])) {
        out.extend(&piece?)?;
    }
    Ok(())
}

/// Appends an insert for each row of a table.
pub(crate) fn append_all_rows(
    snapshot: &Snapshot,
    table: &Arc<Table>,
    out: &mut Spool,
) -> Result<(), MergeError> {
    let pair = TableMatch {
        old: None,
        new: Some(table.clone()),
        columns: vec![None; table.columns.len()],
    };
    append_table(snapshot, snapshot, &pair, out)
}
