//! Counts the changed rows of a transaction at a bounded cost. A count is exact or absent.

use std::collections::HashMap;

use maniac_base::PageSource;
use maniac_changeset::{ChangesetError, Item, Reader, Target};
use maniac_diff::{DiffError, Readable, TableFilter, Tracker, count_references};
use maniac_store::{Entry, Snapshot};

use crate::compare::list_rows;

/// Rows are not counted in a transaction that has written more bytes of pages.
const MAX_PAGE_BYTES: usize = 32 << 20;
/// Nor beyond this size of old and new rows. A DELETE can exceed it while writing few pages.
const MAX_ROW_BYTES: u64 = 128 << 20;

/// The changed tables with their numbers of changed rows, or `None` if they were not counted.
pub type Counts = Option<Vec<(String, u64)>>;

/// Counts the rows of an entry whose changesets are not logged, and fills in its schema changes.
pub fn derive_counts(entry: &mut Entry, [before, after]: [&Snapshot; 2]) -> Result<Counts, DiffError> {
    if let Some(references) = &entry.references {
        return count_references(before, after, references).map(Some);
    }
    let tracker = Tracker::new(before)?;
    if entry.pages.len() * after.page_size() > MAX_PAGE_BYTES {
        // This fails if a table's definition or one of its interior pages is unreadable.
        Tracker::new(after)?;
        entry.schema = Readable::schema_between(before, after)?;
        return Ok(None);
    }
    let mut bytes = 0_u64;
    let is_affordable: TableFilter<'_> = &mut |_, extent| {
        bytes = bytes.saturating_add(extent.bytes);
        bytes <= MAX_ROW_BYTES
    };
    let (schema, rows) = list_rows(tracker, [before, after], &entry.pages, Some(is_affordable))?;
    entry.schema = schema;
    Ok((bytes <= MAX_ROW_BYTES).then(|| rows.counts().map(|(table, rows)| (table.to_owned(), rows)).collect()))
}

/// Counts the changed rows of each table.
pub fn count_rows(changeset: &[u8]) -> Result<Vec<(String, u64)>, ChangesetError> {
    let mut tables: Vec<(String, u64)> = Vec::new();
    let mut indexes = HashMap::new();
    let mut at = 0;
    for item in Reader::new(changeset) {
        match item? {
            Item::Table(header) => {
                let table = Target::of(&header).table;
                at = *indexes.entry(table).or_insert(tables.len());
                if at == tables.len() {
                    tables.push((table.to_owned(), 0));
                }
            }
            Item::Change(_) => tables[at].1 += 1,
        }
    }
    Ok(tables)
}
