//! Derives the row changes between two snapshots from the pages that differ.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use maniac_base::{BranchId, PageError, PageNo, PageSource, Version};
use maniac_diff::{DiffError, Extent, RowList, TableFilter, Tracker, resolve_filtered};
use maniac_sqlite_format::Table;
use maniac_store::{Entry, EntryKind, ReusedIds, Snapshot};

/// Decides whether to derive a table's rows, given the version, the table at that version, and the
/// estimated size of its changes.
pub(crate) type EntryFilter<'f> = &'f mut dyn FnMut(Version, &Table, Extent) -> bool;

/// Returns one transaction that stands for all those between two versions. Its changesets have yet
/// to be derived.
pub(crate) fn spanning_entry(
    branch: BranchId,
    [base, version]: [Version; 2],
    time_ms: i64,
    pages: Vec<PageNo>,
) -> Entry {
    Entry {
        version,
        branch,
        base,
        time_ms,
        kind: EntryKind::Transaction,
        is_resync: false,
        restored: None,
        reused_ids: ReusedIds::new(),
        is_merge: false,
        fast_forward: false,
        bytes: 0,
        pages,
        schema: Vec::new(),
        changeset: Vec::new(),
        derived: true,
        references: None,
        left_out: Vec::new(),
        since: base,
        reaches: base,
        unreadable: Vec::new(),
    }
}

/// Derives the changesets of an entry from its pages, or from its references if it has any. The
/// rows of tables that `wanted` rejects are omitted. After an error, the entry is unchanged.
pub(crate) fn derive_changesets(
    entry: &mut Entry,
    [before, after]: [&Snapshot; 2],
    wanted: EntryFilter<'_>,
) -> Result<(), DiffError> {
    // These wrappers limit the resident memory of a scan that reads each page once.
    let before = &ScannedSnapshot::new(before);
    let after = &ScannedSnapshot::new(after);
    let mut left_out = Vec::new();
    let filter: TableFilter<'_> = &mut |table, extent| {
        let is_wanted = wanted(entry.version, table, extent);
        if !is_wanted {
            left_out.push(table.name.to_string());
        }
        is_wanted
    };
    match &entry.references {
        Some(references) => {
            entry.changeset = resolve_filtered(before, after, references, filter)?;
            // A transaction that changes the schema never has references.
            entry.schema = Vec::new();
        }
        None => {
            let captured =
                Tracker::new(before)?.capture_filtered(before, after, &entry.pages, filter)?;
            entry.schema = captured.schema;
            entry.changeset = captured.changeset;
        }
    }
    entry.left_out = left_out;
    Ok(())
}

/// Returns the changeset of `sqlite_schema` and the positions of the changed rows. `tracker` is at
/// `before`.
pub(crate) fn list_rows(
    tracker: Tracker,
    [before, after]: [&Snapshot; 2],
    pages: &[PageNo],
    wanted: Option<TableFilter<'_>>,
) -> Result<(Vec<u8>, RowList), DiffError> {
    tracker.list_rows(
        &ScannedSnapshot::new(before),
        &ScannedSnapshot::new(after),
        pages,
        wanted,
    )
}

/// The number of bytes that a scan reads before it releases the mapped memory.
const MAX_MAPPED_BYTES: usize = 32 << 20;

/// Wraps a snapshot whose pages are read only once, and limits its resident memory.
pub(crate) struct ScannedSnapshot<'s> {
    snapshot: &'s Snapshot,
    pages_read: AtomicUsize,
}

impl ScannedSnapshot<'_> {
    pub(crate) fn new(snapshot: &Snapshot) -> ScannedSnapshot<'_> {
        ScannedSnapshot {
            snapshot,
            pages_read: AtomicUsize::new(0),
        }
    }
}

impl PageSource for ScannedSnapshot<'_> {
    fn page_size(&self) -> usize {
        self.snapshot.page_size()
    }

    fn page_count(&self) -> u32 {
        self.snapshot.page_count()
    }

    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        let max_pages = (MAX_MAPPED_BYTES / self.page_size()).max(1);
        let pages_read = self.pages_read.fetch_add(1, Ordering::Relaxed);
        if pages_read % max_pages == max_pages - 1 {
            self.snapshot.release();
        }
        self.snapshot.page(no)
    }

    fn changed_bytes(&self, no: PageNo) -> Range<usize> {
        self.snapshot.changed_bytes(no)
    }

    fn read(&self, no: PageNo, from: usize, out: &mut [u8]) -> Result<(), PageError> {
        self.snapshot.read(no, from, out)
    }
}
