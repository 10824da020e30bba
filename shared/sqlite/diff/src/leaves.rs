//! The fast path of capture, for transactions that only modify existing leaf pages.
//!
//! If every dirty page was a leaf and still is one, and page 1 differs only in its counters, then
//! no b-tree changed shape and no overflow page was written. Only those leaves need comparing.

use std::ops::Range;

use maniac_base::{PageNo, PageSource};
use maniac_sqlite_format::{Database, FormatError, TreePage};

use crate::DiffError;
use crate::overflow::Chains;
use crate::references::RowReferences;
use crate::row_diff::RowDiffer;
use crate::tracked_schema::TrackedTable;
use crate::tracker::{Captured, Tracker, TrackerUpdate, Update};

/// A dirty leaf of a table, before and after.
struct Leaf<'t, 's> {
    tracked: &'t TrackedTable,
    before: TreePage<'s>,
    after: TreePage<'s>,
}

/// Returns the changes, or `None` if the transaction needs the general path.
/// `references` receives the positions of the changed rows.
pub(crate) fn capture(
    tracker: &Tracker,
    old: &Database<'_>,
    new: &dyn PageSource,
    dirty: &[PageNo],
    mut references: Option<&mut RowReferences>,
) -> Result<Option<Captured>, DiffError> {
    // Only the general path maintains the overflow map, so use that path if there is one.
    if old.page_count() != new.page_count() || tracker.overflow.is_some() {
        return Ok(None);
    }
    // Leave out page 1, which every commit writes, if only its counters have changed.
    let pages = match dirty {
        [PageNo(1), pages @ ..] if same_first_page(old, new)? => pages,
        [PageNo(1), ..] => return Ok(None),
        pages => pages,
    };
    let new = &Database::known(new, *old.header());
    let mut changeset = Vec::new();
    // Most commits change one leaf, which needs no list and no sorting.
    if let [page] = *pages {
        match classify(tracker, old, new, page) {
            DirtyPage::Leaf(leaf) => compare(&[leaf], (old, new), &mut changeset, references)?,
            DirtyPage::Untracked => {}
            DirtyPage::Unsupported => return Ok(None),
        }
    } else {
        let Some(leaves) = leaves(tracker, old, new, pages)? else {
            return Ok(None);
        };
        for leaves in leaves.chunk_by(|a, b| a.tracked.table.root == b.tracked.table.root) {
            compare(
                leaves,
                (old, new),
                &mut changeset,
                references.as_deref_mut(),
            )?;
        }
    }
    Ok(Some(Captured {
        changeset,
        schema: Vec::new(),
        // No b-tree has changed shape, so the tracker stays as it is.
        update: TrackerUpdate(Update::InPlace),
    }))
}

/// The header fields that every transaction updates and that affect no row or page.
const COUNTERS: [Range<usize>; 2] = [24..28, 92..100];

/// Returns true if page 1 differs only in its counters.
fn same_first_page(old: &Database<'_>, new: &dyn PageSource) -> Result<bool, DiffError> {
    let first = PageNo(1);
    let [change_counter, version_valid_for] = COUNTERS;
    // The rest of the page is known to be unchanged from this offset on.
    let end = new.changed_bytes(first).end;
    let before = old.page(first, first, 0).map_err(DiffError::Old)?;
    let after = new
        .page(first)
        .map_err(|error| DiffError::New(error.into()))?;
    Ok(before.len() == after.len()
        && before[..change_counter.start] == after[..change_counter.start]
        && before[change_counter.end..version_valid_for.start]
            == after[change_counter.end..version_valid_for.start]
        && (end <= version_valid_for.end
            || before[version_valid_for.end..end] == after[version_valid_for.end..end]))
}

/// The classification of a dirty page.
enum DirtyPage<'t, 's> {
    Leaf(Leaf<'t, 's>),
    /// A leaf of an index or of an untracked table.
    Untracked,
    /// A page that the fast path cannot handle.
    Unsupported,
}

/// Decides how the fast path handles a dirty page.
fn classify<'t, 's>(
    tracker: &'t Tracker,
    old: &Database<'s>,
    new: &Database<'s>,
    page: PageNo,
) -> DirtyPage<'t, 's> {
    // The general path handles unmapped pages, and those of `sqlite_schema`, whose root is page 1.
    let Some(root) = tracker.map.root_of(page).filter(|root| root.0 != 1) else {
        return DirtyPage::Unsupported;
    };
    // Leave a malformed page to the general path, which reports it.
    let (Ok(before), Ok(after)) = (old.tree_page(page, page, 0), new.tree_page(page, page, 0))
    else {
        return DirtyPage::Unsupported;
    };
    if !before.kind().is_leaf() || before.kind() != after.kind() {
        return DirtyPage::Unsupported;
    }
    match tracker.schema.by_root.get(&root) {
        Some(tracked) => DirtyPage::Leaf(Leaf {
            tracked,
            before,
            after,
        }),
        None => DirtyPage::Untracked,
    }
}

/// Returns the dirty leaves of tracked tables in schema and rowid order, or `None` if the fast path
/// does not apply.
fn leaves<'t, 's>(
    tracker: &'t Tracker,
    old: &Database<'s>,
    new: &Database<'s>,
    pages: &[PageNo],
) -> Result<Option<Vec<Leaf<'t, 's>>>, DiffError> {
    let mut leaves: Vec<Leaf<'t, 's>> = Vec::new();
    for &page in pages {
        match classify(tracker, old, new, page) {
            DirtyPage::Leaf(leaf) => {
                let same_table =
                    |other: &Leaf<'_, '_>| other.tracked.table.root == leaf.tracked.table.root;
                if !leaf.before.kind().is_table() && leaves.iter().any(same_table) {
                    // Sorting the leaves of a WITHOUT ROWID table would require comparing keys.
                    return Ok(None);
                }
                leaves.push(leaf);
            }
            DirtyPage::Untracked => {}
            DirtyPage::Unsupported => return Ok(None),
        }
    }
    let first_rowid = |leaf: &Leaf<'_, '_>| -> Result<i64, FormatError> {
        Ok(if leaf.after.cell_count() == 0 {
            0
        } else {
            leaf.after.cell(0)?.rowid
        })
    };
    if leaves.len() > 1 {
        // The sort cannot return an error, so check the keys first.
        for leaf in &leaves {
            first_rowid(leaf).map_err(DiffError::New)?;
        }
        leaves.sort_by_cached_key(|leaf| {
            (
                leaf.tracked.table.schema_rowid,
                first_rowid(leaf).unwrap_or_default(),
            )
        });
    }
    Ok(Some(leaves))
}

/// Appends the changes on the leaves of one table.
fn compare(
    leaves: &[Leaf<'_, '_>],
    (old, new): (&Database<'_>, &Database<'_>),
    changeset: &mut Vec<u8>,
    references: Option<&mut RowReferences>,
) -> Result<(), DiffError> {
    // No overflow page is dirty, so equal cells mean equal rows.
    let chains = Chains {
        untouched: true,
        ..Chains::default()
    };
    let mut differ = RowDiffer::new(&leaves[0].tracked.shape, Some(old), Some(new), &chains)
        .with_references(references);
    for Leaf { before, after, .. } in leaves {
        differ.compare_leaf(before, after, new.source().changed_bytes(after.no()).end)?;
    }
    differ.finish(changeset);
    Ok(())
}
