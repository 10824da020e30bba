//! Estimates the size of a table's changes by sampling, so that a caller can decide whether a full
//! comparison is worthwhile.
//!
//! A sampled row is looked up by rowid in the other snapshot, so a row that only moved counts as
//! unchanged. A row of a WITHOUT ROWID table is only looked for on the same page.
//!
//! The input is a table's [`Segment`]s that may differ between two snapshots.

use maniac_base::PageNo;
use maniac_sqlite_format::{Cell, FormatError};
use rustc_hash::FxHashSet;

use crate::DiffError;
use crate::row_counts::RowCounts;
use crate::table_pages::{SnapshotTree, TablePages};
use crate::tree_diff::Segment;

/// The estimated size of the changes to one table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    /// The number of changed rows.
    pub rows: u64,
    /// The total size of their old and new records.
    pub bytes: u64,
}

/// The sample size: segments per snapshot, and cells per segment.
const SEGMENTS: usize = 64;
const CELLS: usize = 8;

/// Statistics of the sample from one snapshot.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// The number of sampled segments.
    segments: u64,
    /// The number of rows in those segments.
    rows: u64,
    /// The number of those rows that were looked up.
    sampled: u64,
    /// The number of sampled rows that are absent from the other snapshot.
    missing: u64,
    /// The number of sampled rows that have other content in the other snapshot.
    differing: u64,
    /// The total size of the sampled rows.
    bytes: u64,
}

impl Sample {
    /// Scales a count of sampled rows up to all rows in `segments` segments.
    fn extrapolate(self, segments: usize, share: u64) -> u64 {
        // This is the rows per segment, times `segments`, times the fraction `share / sampled`.
        let scaled = u128::from(self.rows) * segments as u128 * u128::from(share);
        u64::try_from(scaled / u128::from((self.segments * self.sampled).max(1)))
            .unwrap_or(u64::MAX)
    }

    fn row_bytes(self) -> u64 {
        self.bytes / self.sampled.max(1)
    }
}

impl TablePages<'_, '_> {
    /// Estimates the size of the changes.
    pub(crate) fn extent(&self) -> Result<Extent, DiffError> {
        let &TablePages { old, new, diff, .. } = self;
        let by_rowid = !self.table.without_rowid;
        let before = take_sample(old, new, (&diff.old, &diff.new), by_rowid, CELLS)
            .map_err(DiffError::Old)?;
        let after = take_sample(new, old, (&diff.new, &diff.old), by_rowid, CELLS)
            .map_err(DiffError::New)?;
        let deleted = before.extrapolate(diff.old.len(), before.missing);
        let inserted = after.extrapolate(diff.new.len(), after.missing);
        let rows = if by_rowid {
            deleted + inserted + after.extrapolate(diff.new.len(), after.differing)
        } else {
            // An update appears as one deleted and one inserted row, so count only one side.
            deleted.max(inserted)
        };
        Ok(Extent {
            rows,
            bytes: rows * (before.row_bytes() + after.row_bytes()),
        })
    }

    /// Estimates the changes by operation. It samples whole pages, so that it finds changes of
    /// every second row as well as of one row in each page.
    pub(crate) fn estimate(&self) -> Result<RowCounts, DiffError> {
        let &TablePages { old, new, diff, .. } = self;
        let by_rowid = !self.table.without_rowid;
        // Leaves alternate with single interior cells, so a regular sample could miss all of them.
        // Sample only the leaves.
        let leaves = |all: &[Segment]| {
            all.iter()
                .filter(|segment| segment.cell.is_none())
                .copied()
                .collect::<Vec<_>>()
        };
        let from = leaves(&diff.old);
        let to = leaves(&diff.new);
        // `usize::MAX` samples every cell of the chosen leaves.
        let before =
            take_sample(old, new, (&from, &to), by_rowid, usize::MAX).map_err(DiffError::Old)?;
        let after =
            take_sample(new, old, (&to, &from), by_rowid, usize::MAX).map_err(DiffError::New)?;
        let inserts = after.extrapolate(to.len(), after.missing);
        let updates = after.extrapolate(to.len(), after.differing);
        let deletes = before.extrapolate(from.len(), before.missing);
        // With a key other than the rowid, an update that moves a row looks like a delete and an
        // insert, so each such pair counts as an update. A remainder of at most a tenth of the
        // pairs is taken for sampling error, and dropped.
        let moved = if self.shape.by_rowid {
            0
        } else {
            inserts.min(deletes)
        };
        let net = |rows: u64| {
            if rows - moved > moved / 10 {
                rows - moved
            } else {
                0
            }
        };
        Ok(RowCounts {
            inserts: net(inserts),
            updates: updates + moved,
            deletes: net(deletes),
        })
    }

    /// Returns true if comparing the rows costs little more than sampling them.
    pub(crate) fn is_small(&self) -> Result<bool, DiffError> {
        const MAX_SEGMENTS: usize = 256;
        const MAX_BYTES: u64 = 1 << 20;
        Ok(self.diff.old.len() + self.diff.new.len() <= MAX_SEGMENTS
            && self.extent()?.bytes <= MAX_BYTES)
    }
}

/// Samples up to `max_cells` rows of evenly spaced `segments`, and looks for each of them in the
/// `other` snapshot, whose compared segments are `others`.
fn take_sample(
    side: SnapshotTree<'_, '_>,
    other: SnapshotTree<'_, '_>,
    (segments, others): (&[Segment], &[Segment]),
    by_rowid: bool,
    max_cells: usize,
) -> Result<Sample, FormatError> {
    let mut sample = Sample::default();
    // An empty database has no rows to sample.
    let Some(db) = side.db else { return Ok(sample) };
    // A freed page may keep its content, so only pages of the other tree are searched.
    let other_pages: FxHashSet<PageNo> = if by_rowid {
        FxHashSet::default()
    } else {
        others.iter().map(|segment| segment.page).collect()
    };
    let count = segments.len().min(SEGMENTS);
    for n in 0..count {
        let segment = segments[n * segments.len() / count];
        // The last two arguments only give the location that an error reports.
        let page = db.tree_page(segment.page, segment.page, 0)?;
        let cells = segment.cells(page.cell_count());
        sample.segments += 1;
        sample.rows += cells.len() as u64;
        let other_records = if other_pages.contains(&segment.page) {
            records_of(other, segment.page)
        } else {
            FxHashSet::default()
        };
        let stride = cells.len().div_ceil(max_cells).max(1);
        for index in cells.step_by(stride) {
            let cell = page.cell(index)?;
            sample.sampled += 1;
            sample.bytes += cell.len as u64;
            if by_rowid {
                match find(other, &cell)? {
                    Counterpart::Missing => sample.missing += 1,
                    Counterpart::Different => sample.differing += 1,
                    Counterpart::Identical => {}
                }
            } else if !other_records.contains(cell.local) {
                sample.missing += 1;
            }
        }
    }
    Ok(sample)
}

/// The row with the same rowid in the other snapshot.
enum Counterpart {
    Missing,
    Different,
    Identical,
}

/// Looks up a row in the other snapshot. Rows with overflow pages count as different, to avoid
/// reading those pages.
fn find(other: SnapshotTree<'_, '_>, cell: &Cell<'_>) -> Result<Counterpart, FormatError> {
    let (Some(db), Some(root)) = (other.db, other.root) else {
        return Ok(Counterpart::Missing);
    };
    let Some((page, index)) = db.seek(root, cell.rowid)? else {
        return Ok(Counterpart::Missing);
    };
    let other_cell = page.cell(index)?;
    if cell.overflow.is_none() && other_cell.overflow.is_none() && other_cell.local == cell.local {
        Ok(Counterpart::Identical)
    } else {
        Ok(Counterpart::Different)
    }
}

/// Returns the local payloads on a page of the other snapshot. Unreadable ones are left out.
fn records_of(other: SnapshotTree<'_, '_>, page: PageNo) -> FxHashSet<Vec<u8>> {
    let Some(page) = other.db.and_then(|db| db.tree_page(page, page, 0).ok()) else {
        return FxHashSet::default();
    };
    (0..page.cell_count())
        .filter_map(|index| page.cell(index).ok())
        .map(|cell| cell.local.to_vec())
        .collect()
}
