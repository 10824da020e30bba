//! Counts the changed rows of a transaction at a bounded cost, and estimates them beyond it.
//!
//! A derived entry has no changeset to count, so a [`Tracker`] compares the snapshots before and
//! after it.

use std::collections::HashMap;

use maniac_base::PageSource;
use maniac_changeset::{ChangesetError, Item, Reader, Target};
use maniac_diff::{DiffError, Readable, RowCounts, TableFilter, Tracker, count_references};
use maniac_store::{Entry, Snapshot};

use crate::compare::{ScannedSnapshot, list_rows};

/// Rows are not counted in a transaction that has written more bytes of pages.
const MAX_PAGE_BYTES: usize = 32 << 20;
/// Nor beyond this size of old and new rows. A DELETE can exceed it while writing few pages.
const MAX_ROW_BYTES: u64 = 128 << 20;

/// The changed tables with their numbers of changed rows.
pub(crate) struct Counts {
    pub tables: Vec<(String, RowCounts)>,
    /// True if the numbers come from samples, which can miss an operation or a table.
    pub is_estimate: bool,
}

/// Counts the rows of an entry whose changesets are not logged, and fills in its schema changes.
pub(crate) fn derive_counts(
    entry: &mut Entry,
    [before, after]: [&Snapshot; 2],
) -> Result<Counts, DiffError> {
    if let Some(tables) = exact_counts(entry, [before, after])? {
        return Ok(Counts {
            tables,
            is_estimate: false,
        });
    }
    let old = ScannedSnapshot::new(before);
    let new = ScannedSnapshot::new(after);
    Ok(Counts {
        tables: Tracker::new(before)?.estimate_rows(&old, &new, &entry.pages)?,
        is_estimate: true,
    })
}

/// Like [`derive_counts`], but returns `None` instead of an estimate.
pub(crate) fn exact_counts(
    entry: &mut Entry,
    [before, after]: [&Snapshot; 2],
) -> Result<Option<Vec<(String, RowCounts)>>, DiffError> {
    if let Some(references) = &entry.references {
        return count_references(before, after, references).map(Some);
    }
    let tracker = Tracker::new(before)?;
    if entry.pages.len() * after.page_size() > MAX_PAGE_BYTES {
        // This fails if a table's definition or one of its interior pages is unreadable, so that
        // the caller learns of that although no rows are compared.
        Tracker::new(after)?;
        entry.schema = Readable::schema_between(before, after)?;
        return Ok(None);
    }

    let mut bytes = 0_u64;
    // The filter sums the estimated sizes, and rejects every table once the limit is passed.
    let is_affordable: TableFilter<'_> = &mut |_, extent| {
        bytes = bytes.saturating_add(extent.bytes);
        bytes <= MAX_ROW_BYTES
    };
    let (schema, rows) = list_rows(tracker, [before, after], &entry.pages, Some(is_affordable))?;
    entry.schema = schema;
    if bytes > MAX_ROW_BYTES {
        return Ok(None);
    }
    let counts = rows
        .counts()
        .map(|(table, counts)| (table.to_owned(), counts));
    Ok(Some(counts.collect()))
}

/// Counts the changed rows of each table.
pub(crate) fn count_rows(changeset: &[u8]) -> Result<Counts, ChangesetError> {
    let mut tables: Vec<(String, RowCounts)> = Vec::new();
    let mut indexes = HashMap::new();
    let mut current = 0;
    for item in Reader::new(changeset) {
        match item? {
            Item::Table(header) => {
                // Rows with NULL in their key have a header of their own, but count for the same
                // table.
                let table = Target::of(&header).table;
                current = *indexes.entry(table).or_insert(tables.len());
                if current == tables.len() {
                    tables.push((table.to_owned(), RowCounts::default()));
                }
            }
            Item::Change(change) => tables[current].1.record(change.op),
        }
    }
    Ok(Counts {
        tables,
        is_estimate: false,
    })
}
