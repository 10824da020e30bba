//! Derives the row changes between two snapshots from the pages that differ.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use maniac_base::{PageError, PageNo, PageSource};
use maniac_diff::{DiffError, Extent, RowList, TableFilter, Tracker, resolve_filtered};
use maniac_sqlite_format::Table;
use maniac_store::Snapshot;

/// The changesets that a comparison of pages has produced.
pub struct Comparison {
    pub schema: Vec<u8>,
    pub changeset: Vec<u8>,
    /// The changed tables that the filter rejected.
    pub left_out: Vec<String>,
}

/// Derives the changes from `before` to `after` in `pages`, or from `references` if there are any.
/// The rows of tables that `wanted` rejects are omitted.
pub fn compare(
    before: &Snapshot,
    after: &Snapshot,
    pages: &[PageNo],
    references: Option<&[u8]>,
    wanted: &mut dyn FnMut(&Table, Extent) -> bool,
) -> Result<Comparison, DiffError> {
    let (before, after) = (&ScannedSnapshot::new(before), &ScannedSnapshot::new(after));
    let mut left_out = Vec::new();
    let filter: TableFilter<'_> = &mut |table, extent| {
        let wanted = wanted(table, extent);
        if !wanted {
            left_out.push(table.name.clone());
        }
        wanted
    };
    if let Some(references) = references {
        let changeset = resolve_filtered(before, after, references, filter)?;
        return Ok(Comparison { schema: Vec::new(), changeset, left_out });
    }
    let captured = Tracker::new(before)?.capture_filtered(before, after, pages, filter)?;
    Ok(Comparison { schema: captured.schema, changeset: captured.changeset, left_out })
}

/// Returns the changeset of `sqlite_schema` and the positions of the changed rows. `tracker` is at
/// `before`.
pub fn list_rows(
    tracker: Tracker,
    [before, after]: [&Snapshot; 2],
    pages: &[PageNo],
    wanted: Option<TableFilter<'_>>,
) -> Result<(Vec<u8>, RowList), DiffError> {
    tracker.list_rows(&ScannedSnapshot::new(before), &ScannedSnapshot::new(after), pages, wanted)
}

/// The number of bytes that a scan reads before it releases the mapped memory.
const MAX_MAPPED_BYTES: usize = 32 << 20;

/// Wraps a snapshot whose pages are read only once, and limits its resident memory.
pub struct ScannedSnapshot<'s> {
    snapshot: &'s Snapshot,
    pages_read: AtomicUsize,
}

impl ScannedSnapshot<'_> {
    pub fn new(snapshot: &Snapshot) -> ScannedSnapshot<'_> {
        ScannedSnapshot { snapshot, pages_read: AtomicUsize::new(0) }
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
        let pages = (MAX_MAPPED_BYTES / self.page_size()).max(1);
        if self.pages_read.fetch_add(1, Ordering::Relaxed) % pages == pages - 1 {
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
