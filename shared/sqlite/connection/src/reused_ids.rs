//! Finds the rows that a commit has replaced, although its net changes show an update.
//!
//! Without AUTOINCREMENT, SQLite gives the id of a deleted last row to the next new row. A merge
//! must not take the two for one row, so the commit records what can be proven of that.
//!
//! Pages that cannot be parsed prove nothing, and so give no record and no error.

use maniac_base::{PageNo, PageSource};
use maniac_changeset::{Item, Reader};
use maniac_diff::Tracker;
use maniac_sqlite_format::{
    Database, PageKind, Schema, Table, TableKind, full_payload, has_keyword,
};
use maniac_store::ReusedIds;

/// What SQLite counts of a connection's writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteCounters {
    /// The result of `sqlite3_total_changes`, which wraps around.
    pub changes: u32,
    /// The result of `sqlite3_last_insert_rowid`.
    pub last_rowid: i64,
}

/// Compares a connection's counters at the start of a transaction with those at its commit.
#[derive(Default)]
pub struct InsertWatch {
    at_start: Option<WriteCounters>,
    last_insert: Option<LastInsert>,
}

/// The last insert of a transaction. SQLite does not say into which table it went.
#[derive(Clone, Copy)]
struct LastInsert {
    rowid: i64,
    /// The number of times that the transaction has inserted, updated or deleted a row.
    changes: u32,
}

/// The pages of one transaction.
#[derive(Clone, Copy)]
pub(crate) struct CommitPages<'a> {
    pub before: &'a dyn PageSource,
    pub after: &'a dyn PageSource,
    /// The pages that may differ, in ascending order.
    pub written: &'a [PageNo],
}

impl InsertWatch {
    /// Takes the counters when the connection gets the write lock.
    pub fn begin(&mut self, counters: WriteCounters) {
        self.at_start = Some(counters);
        self.last_insert = None;
    }

    /// Takes the counters just before the commit.
    pub fn end(&mut self, counters: WriteCounters) {
        let Some(at_start) = self.at_start.take() else {
            return;
        };
        let changes = counters.changes.wrapping_sub(at_start.changes);
        // An unchanged rowid may be that of an earlier transaction. A replacement is two changes.
        if counters.last_rowid != at_start.last_rowid && changes >= 2 {
            self.last_insert = Some(LastInsert {
                rowid: counters.last_rowid,
                changes,
            });
        }
    }

    /// Returns the tables whose last row the transaction has deleted and inserted anew.
    pub(crate) fn take_reused_ids(&mut self, pages: CommitPages<'_>) -> ReusedIds {
        let Some(insert) = self.last_insert.take() else {
            return ReusedIds::new();
        };
        replaced_by(insert, pages).unwrap_or_default()
    }
}

/// Returns the tables in which `insert` has taken the id of the last row.
fn replaced_by(insert: LastInsert, pages: CommitPages<'_>) -> Option<ReusedIds> {
    let before = Database::open(pages.before).ok()??;
    let after = Database::open(pages.after).ok()??;

    // Nearly every insert has given a page a new rowid, which explains it without any schema.
    let mut has_candidate = false;
    for &no in pages.written.iter().rev() {
        if has_rowid(&after, no, insert.rowid) {
            if !has_rowid(&before, no, insert.rowid) {
                return None;
            }
            has_candidate = true;
        }
    }
    if !has_candidate {
        return None;
    }

    // So the row has an id that the transaction began with. SQLite reuses only the largest one.
    let schema = Schema::read(pages.after).ok()?;
    let mut reused_ids = ReusedIds::new();
    for table in tables_with_ids(&schema) {
        let is_last = after.last_rowid(table.root).ok()? == Some(insert.rowid);
        if is_last
            && !has_keyword(&table.sql, "autoincrement")
            && record(&before, table, insert.rowid) != record(&after, table, insert.rowid)
        {
            reused_ids.insert(table.name.to_string(), insert.rowid);
        }
    }

    // `INSERT OR REPLACE` is a way to update a row. It counts as one change, whereas a deletion
    // and an insert count as two.
    if reused_ids.is_empty() || net_changes(pages)? >= insert.changes as usize {
        return None;
    }
    Some(reused_ids)
}

/// Returns the rowid after the last row of each table whose last row the transaction has deleted.
pub(crate) fn deleted_ends(pages: CommitPages<'_>) -> Option<ReusedIds> {
    let before = Database::open(pages.before).ok()??;
    let after = Database::open(pages.after).ok()??;

    // A deletion makes some page of its table smaller. Most commits need no schema to rule it out.
    let has_shrunk = |&no: &PageNo| table_cells(&after, no) < table_cells(&before, no);
    if !pages.written.iter().any(has_shrunk) {
        return None;
    }

    let old_schema = Schema::read(pages.before).ok()?;
    let new_schema = Schema::read(pages.after).ok()?;
    let mut ends = ReusedIds::new();
    for table in tables_with_ids(&new_schema) {
        let Some(old_table) = old_schema.table(&table.name) else {
            continue;
        };
        let last = after.last_rowid(table.root).ok()?;
        if last < before.last_rowid(old_table.root).ok().flatten() {
            let end = last.map_or(i64::MIN, |last| last + 1);
            ends.insert(table.name.to_string(), end);
        }
    }
    Some(ends)
}

fn tables_with_ids(schema: &Schema) -> impl Iterator<Item = &Table> {
    let tables = schema.tables.iter().map(|table| &**table);
    tables.filter(|table| table.kind == TableKind::Ordinary && table.rowid_alias.is_some())
}

/// Returns true if a page is a leaf of some table, and has this rowid.
fn has_rowid(database: &Database<'_>, no: PageNo, rowid: i64) -> bool {
    let Ok(page) = database.tree_page(no, no, 0) else {
        return false;
    };
    if page.kind() != PageKind::LeafTable {
        return false;
    }
    // The rowids ascend, and a new one is usually the last.
    let descending = (0..page.cell_count()).rev();
    let mut rowids = descending.filter_map(|index| Some(page.cell(index).ok()?.rowid));
    rowids.find(|other| *other <= rowid) == Some(rowid)
}

/// Returns the size of a page of a table, and `None` for any other page. An interior page counts
/// as larger than every leaf.
fn table_cells(database: &Database<'_>, no: PageNo) -> Option<(bool, usize)> {
    let page = database.tree_page(no, no, 0).ok()?;
    let is_interior = !page.kind().is_leaf();
    page.kind()
        .is_table()
        .then(|| (is_interior, page.cell_count()))
}

/// Returns the stored record of a row.
fn record(database: &Database<'_>, table: &Table, rowid: i64) -> Option<Vec<u8>> {
    let (page, index) = database.seek(table.root, rowid).ok()??;
    let cell = page.cell(index).ok()?;
    Some(full_payload(database, &cell).ok()?.to_vec())
}

/// Returns the number of rows that differ after the transaction.
fn net_changes(pages: CommitPages<'_>) -> Option<usize> {
    let tracker = Tracker::new(pages.before).ok()?;
    let captured = tracker.capture(pages.before, pages.after, pages.written);
    let changeset = captured.ok()?.changeset;
    let changes = Reader::new(&changeset).filter(|item| matches!(item, Ok(Item::Change(_))));
    Some(changes.count())
}
