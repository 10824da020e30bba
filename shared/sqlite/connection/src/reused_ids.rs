//! Finds the rows that a commit has replaced, although its net changes show an update.
//!
//! Without AUTOINCREMENT, SQLite gives the id of a deleted last row to the next new row. A merge
//! must not take the two for one row, so the commit records what can be proven of that.
//!
//! Pages that cannot be parsed prove nothing, and so give no record and no error.

use std::cmp::Ordering;
use std::mem;

use maniac_base::{PageNo, PageSource};
use maniac_changeset::{Item, Reader};
use maniac_diff::Tracker;
use maniac_sqlite_format::{
    Database, PageKind, Schema, Table, TableKind, TreePage, full_payload, has_keyword,
};
use maniac_store::ReusedIds;

use crate::page_one::schema_cookie;

/// The number of inserts that are examined in one transaction.
const MAX_INSERTS: usize = 16;
/// A transaction that writes more pages is not examined, because that would read them all again.
const MAX_PAGES: usize = 256;

/// What SQLite counts of a connection's writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteCounters {
    /// The result of `sqlite3_total_changes`, which wraps around.
    pub changes: u32,
    /// The result of `sqlite3_last_insert_rowid`.
    pub last_rowid: i64,
}

/// Collects the rowids that a transaction inserts, as far as the connection's counters show them.
#[derive(Default)]
pub struct InsertWatch {
    /// The count of changes at the start, and the last rowid that was seen. `None` between
    /// transactions.
    counters: Option<WriteCounters>,
    /// SQLite does not say into which tables these went.
    rowids: Vec<i64>,
    /// The number of times that the finished transaction has inserted, updated or deleted a row.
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
        self.counters = Some(counters);
        self.rowids.clear();
        self.changes = 0;
    }

    /// Takes the counters when SQLite is about to change another page. That shows the last insert
    /// into a table before the transaction goes on to the next table.
    pub fn observe(&mut self, now: WriteCounters) {
        // An unchanged rowid may be that of an earlier transaction.
        if let Some(counters) = &mut self.counters
            && counters.last_rowid != now.last_rowid
            && self.rowids.len() < MAX_INSERTS
        {
            counters.last_rowid = now.last_rowid;
            self.rowids.push(now.last_rowid);
        }
    }

    /// Takes the counters just before the commit.
    pub fn end(&mut self, now: WriteCounters) {
        self.observe(now);
        if let Some(counters) = self.counters.take() {
            self.changes = now.changes.wrapping_sub(counters.changes);
        }
    }

    /// Returns the tables whose last row the transaction has replaced by a new one.
    pub(crate) fn take_reused_ids(&mut self, pages: CommitPages<'_>) -> ReusedIds {
        let changes = mem::take(&mut self.changes) as usize;
        // A deletion and an insert are two changes.
        if changes < 2 || self.rowids.is_empty() || pages.written.len() > MAX_PAGES {
            return ReusedIds::new();
        }
        replaced_by(mem::take(&mut self.rowids), changes, pages).unwrap_or_default()
    }
}

/// Returns the tables in which one of the inserted `rowids` is the id of the former last row.
fn replaced_by(mut rowids: Vec<i64>, changes: usize, pages: CommitPages<'_>) -> Option<ReusedIds> {
    let before = Database::open(pages.before).ok()??;
    let after = Database::open(pages.after).ok()??;

    // Nearly every insert has given a page a new rowid, which explains it without any schema.
    let mut old_rowids = Vec::new();
    for &no in pages.written.iter().rev() {
        let Some(new_leaf) = table_leaf(&after, no) else {
            continue;
        };
        rowids.retain(|&rowid| {
            if !has_rowid(&new_leaf, rowid) {
                return true;
            }
            old_rowids.push(rowid);
            table_leaf(&before, no).is_some_and(|old_leaf| has_rowid(&old_leaf, rowid))
        });
        if rowids.is_empty() {
            return None;
        }
    }
    rowids.retain(|rowid| old_rowids.contains(rowid));
    if rowids.is_empty() {
        return None;
    }

    // These rows have ids that the transaction began with. SQLite reuses only the largest one.
    let schema = Schema::read(pages.after).ok()?;
    let mut reused_ids = ReusedIds::new();
    for table in tables_with_ids(&schema) {
        if let Some(last) = after.last_rowid(table.root).ok()?
            && rowids.contains(&last)
            && !has_keyword(&table.sql, "autoincrement")
            && record(&before, table, last) != record(&after, table, last)
        {
            reused_ids.insert(table.name.to_string(), last);
        }
    }

    // `INSERT OR REPLACE` is a way to update a row. It counts as one change, whereas a deletion
    // and an insert count as two.
    if reused_ids.is_empty() || net_changes(pages)? >= changes {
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

    let new_schema = Schema::read(pages.after).ok()?;
    let old_schema = if schema_cookie(pages.before) == schema_cookie(pages.after) {
        &new_schema
    } else {
        &Schema::read(pages.before).ok()?
    };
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

/// Returns a page if it is a leaf of some table.
fn table_leaf<'s>(database: &Database<'s>, no: PageNo) -> Option<TreePage<'s>> {
    let page = database.tree_page(no, no, 0).ok()?;
    (page.kind() == PageKind::LeafTable).then_some(page)
}

fn has_rowid(leaf: &TreePage<'_>, rowid: i64) -> bool {
    let compare = |offset: &[u8; 2]| match leaf.cell_at(u16::from_be_bytes(*offset).into()) {
        Ok(cell) => cell.rowid.cmp(&rowid),
        Err(_) => Ordering::Less,
    };
    leaf.cell_offsets().binary_search_by(compare).is_ok()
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
