//! Compares two snapshots in full, without knowing their dirty pages.

use std::sync::Arc;

use maniac_base::PageSource;
use maniac_sqlite_format::{Database, Schema, Selection, Table};

use crate::DiffError;
use crate::extent::Extent;
use crate::overflow::Chains;
use crate::page_map::{MapChanges, PageMap};
use crate::row_diff::{RowDiffer, TableShape};
use crate::row_list::RowList;
use crate::schema_match::{TableMatch, match_tables};
use crate::table_pages::{SnapshotTree, TablePages, TableVisitor};
use crate::touched::Touched;
use crate::tree_diff::TreeDiffer;

/// The changes to one table.
#[derive(Debug)]
pub struct TableDiff<'t> {
    /// The table's definition in the new snapshot.
    pub table: &'t Table,
    /// This table's part of the changeset, header included.
    pub changeset: Vec<u8>,
}

/// Decides whether to capture a table's rows, given the estimated size of its changes.
pub type TableFilter<'f> = &'f mut dyn FnMut(&Table, Extent) -> bool;

type Sink<'f> = &'f mut dyn FnMut(TableDiff<'_>) -> Result<(), DiffError>;

/// Compares two snapshots and passes each changed table to `sink`, in the order of the new schema.
/// The old snapshot may be empty. Returns the changeset of `sqlite_schema`.
///
/// This reads both snapshots in full. A [`Tracker`](crate::Tracker) is faster if the dirty pages
/// are known, and [`Rows`](maniac_sqlite_format::Rows) is faster for scanning one snapshot.
///
/// # Errors
/// [`DiffError::Old`] or [`DiffError::New`] if a snapshot cannot be read or is corrupt. Errors from
/// `sink` are passed on.
pub fn diff(
    old: &dyn PageSource,
    new: &dyn PageSource,
    sink: Sink<'_>,
) -> Result<Vec<u8>, DiffError> {
    let old = Database::open(old).map_err(DiffError::Old)?;
    let new = Database::open(new).map_err(DiffError::New)?;
    let read_schema = |db: &Option<Database<'_>>| match db {
        Some(db) => Schema::read_from(db),
        None => Ok(Schema::default()),
    };
    let old_schema = read_schema(&old).map_err(DiffError::Old)?;
    let new_schema = read_schema(&new).map_err(DiffError::New)?;
    diff_all(
        (old.as_ref(), &old_schema),
        (new.as_ref(), &new_schema),
        Selection::Changeset,
        // No filter rejects any table.
        None,
        sink,
    )
}

/// Returns all rows of one table as a changeset of inserts.
///
/// # Errors
/// Fails if a page cannot be read or is malformed.
pub fn whole_table(source: &dyn PageSource, table: &Arc<Table>) -> Result<Vec<u8>, DiffError> {
    let Some(db) = Database::open(source).map_err(DiffError::New)? else {
        return Ok(Vec::new());
    };
    let mut changeset = Vec::new();
    // A virtual table has root 0, and no rows of its own.
    if table.root.0 != 0 {
        // Treat the table as newly created, so that every row is an insert.
        let pair = TableMatch {
            old: None,
            new: Some(table.clone()),
            columns: vec![None; table.columns.len()],
        };
        rows_of_pair(
            &pair,
            table,
            Selection::Changeset,
            (None, Some(&db)),
            &mut None,
            &mut changeset,
        )?;
    }
    Ok(changeset)
}

/// Lists the changed rows of one table, using a match that the caller supplies.
///
/// # Errors
/// [`DiffError::Old`] or [`DiffError::New`] if a snapshot cannot be read or is corrupt.
pub fn list_table(
    old: &dyn PageSource,
    new: &dyn PageSource,
    pair: &TableMatch,
) -> Result<RowList, DiffError> {
    let old = Database::open(old).map_err(DiffError::Old)?;
    let new = Database::open(new).map_err(DiffError::New)?;
    let mut rows = RowList::default();
    if let Some(table) = &pair.new {
        let list: TableVisitor<'_> = &mut |pages| {
            rows.add(pages)?;
            // The rows are listed, so leave them out of the changeset, which stays empty.
            Ok(false)
        };
        rows_of_pair(
            pair,
            table,
            Selection::Changeset,
            (old.as_ref(), new.as_ref()),
            &mut Some(list),
            &mut Vec::new(),
        )?;
    }
    Ok(rows)
}

/// Appends the changes to one table, unless the filter rejects it.
pub(crate) fn rows_of_pair(
    pair: &TableMatch,
    table: &Table,
    selection: Selection,
    (old, new): (Option<&Database<'_>>, Option<&Database<'_>>),
    filter: &mut Option<TableVisitor<'_>>,
    changeset: &mut Vec<u8>,
) -> Result<(), DiffError> {
    // With `all`, every page and every overflow chain is compared, so the page map and the set of
    // touched pages can be empty.
    let map = PageMap::default();
    let touched = Touched::default();
    let differ = TreeDiffer {
        map: &map,
        touched: &touched,
        old,
        new,
        all: true,
    };
    let chains = Chains {
        all: true,
        ..Chains::default()
    };
    let before = pair.old.as_ref().map(|table| table.root);
    let tree = differ.run(before, Some(table.root), &mut MapChanges::default())?;
    let shape = &Arc::new(TableShape::new(pair, table, selection, (old, new)));
    let old = SnapshotTree {
        db: old,
        root: before,
    };
    let new = SnapshotTree {
        db: new,
        root: Some(table.root),
    };
    let pages = TablePages {
        table,
        shape,
        old,
        new,
        diff: &tree,
        chains: &chains,
    };
    if let Some(filter) = filter
        && !filter(&pages)?
    {
        return Ok(());
    }
    pages.differ().run(&tree, changeset)
}

/// Compares all rows of all tracked tables, and returns the changeset of `sqlite_schema`.
pub(crate) fn diff_all<'s>(
    (old, old_schema): (Option<&Database<'s>>, &Schema),
    (new, new_schema): (Option<&Database<'s>>, &Schema),
    selection: Selection,
    mut filter: Option<TableVisitor<'_>>,
    sink: Sink<'_>,
) -> Result<Vec<u8>, DiffError> {
    let schema = schema_rows(old, new)?;
    for pair in match_tables(old_schema, new_schema) {
        let Some(table) = pair.new.as_ref().filter(|table| table.is_tracked()) else {
            continue;
        };
        let mut changeset = Vec::new();
        rows_of_pair(
            &pair,
            table,
            selection,
            (old, new),
            &mut filter,
            &mut changeset,
        )?;
        if !changeset.is_empty() {
            sink(TableDiff { table, changeset })?;
        }
    }
    Ok(schema)
}

/// Returns the changeset of `sqlite_schema`.
pub(crate) fn schema_rows<'s>(
    old: Option<&Database<'s>>,
    new: Option<&Database<'s>>,
) -> Result<Vec<u8>, DiffError> {
    // As in `rows_of_pair`, `all` makes the page map and the touched pages unnecessary.
    let map = PageMap::default();
    let touched = Touched::default();
    let differ = TreeDiffer {
        map: &map,
        touched: &touched,
        old,
        new,
        all: true,
    };
    let chains = Chains {
        all: true,
        ..Chains::default()
    };
    // The root of `sqlite_schema` is page 1.
    let root = |db: Option<&Database<'_>>| db.map(|_| maniac_base::PageNo(1));
    let tree = differ.run(root(old), root(new), &mut MapChanges::default())?;
    let mut schema = Vec::new();
    RowDiffer::new(&TableShape::of_schema(old, new), old, new, &chains).run(&tree, &mut schema)?;
    Ok(schema)
}
