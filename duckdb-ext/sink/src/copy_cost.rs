//! Chooses the cheaper of two ways to bring a table up to date: to follow its changes, or to copy
//! it. See [`Strategy`].
//!
//! The choice is made from estimated row counts, before a commit is decoded. While a mirror lags,
//! the cost of following a table accumulates over batches. Until it has caught up, it therefore
//! never spends more on following a table than one copy would cost.

use std::collections::HashMap;

use maniac_base::Version;
use maniac_model::sql::Name;

use crate::Costs;
use maniac_model::source::Extent;

/// The mirror always applies fewer changed rows than this incrementally, which is quick and does
/// not replace the table. The test feature `copy-all` reloads tables whenever possible.
pub const MIN_ROWS_FOR_COPY: u64 = if cfg!(feature = "copy-all") {
    1
} else {
    10_000
};

/// A transaction's changes to one table are applied in pieces if they take more bytes than this
/// when they are decoded.
const MAX_MEMORY: u64 = 32 << 20;
/// The estimated memory overhead of a decoded row, in bytes.
const ROW_MEMORY: u64 = 300;

/// Returns true if the changes are too large to decode at once.
pub fn is_large(extent: Extent) -> bool {
    let overhead = extent.rows.saturating_mul(ROW_MEMORY);
    overhead.saturating_add(extent.bytes) > MAX_MEMORY
}

/// A table's size is estimated again when its changed rows have grown by this percentage.
pub const RESIZE_PERCENT: u64 = 25;

/// Returns true if a backlog should be applied as one diff of its first and last snapshots, rather
/// than from its changesets. Both arguments are in bytes. Reading a changeset byte takes ten times
/// as long as comparing a page byte.
pub fn is_worth_joining(changesets: u64, pages: u64) -> bool {
    /// Changesets of up to this many bytes are always applied one by one.
    const SMALL_BACKLOG_BYTES: u64 = 1 << 20;

    cfg!(feature = "copy-all")
        || (changesets > SMALL_BACKLOG_BYTES && changesets.saturating_mul(10) > pages)
}

/// The cost accounting since the mirror was last up to date.
#[derive(Debug, Default)]
pub struct CopyCosts {
    /// The changed tables, by lowercase source name.
    pub tables: HashMap<Name, TableCost>,
    /// True if the current batch must apply all changes incrementally, and not choose a reload.
    pub follow_all: bool,
    /// Becomes `follow_all` when the next batch begins.
    pub follow_next: bool,
    /// Transactions up to this version are read individually and not as one diff.
    pub each: Version,
}

/// The way in which a batch updates a table.
///
/// - To *follow* a table is to apply its changes incrementally: decode them, reduce them to one per
///   key, and then find, delete and insert each changed row.
/// - To *copy* it is to reload it at the batch's last version, without decoding its changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// Apply the changes row by row.
    Follow,
    /// Reload the table.
    Copy,
    /// Apply the changes row by row, but decode only one piece of them at a time.
    InPieces,
}

/// The cost accounting of one table.
#[derive(Debug, Default)]
pub struct TableCost {
    /// The number of changed rows in the current batch.
    pub rows: u64,
    /// The estimated nanoseconds spent on applying the table's changes in earlier batches of the
    /// backlog.
    pub spent: u64,
    /// The table's size, if it has been estimated for this batch.
    pub size: Option<Size>,
    /// True if the current batch reloads the table.
    pub copied: bool,
}

/// The estimated row count of a table.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// The rows before the batch.
    pub before: u64,
    /// The rows after the commits read so far.
    pub after: u64,
    /// The number of changed rows at the time of the estimate.
    pub at: u64,
}

impl Costs {
    /// Estimates the nanoseconds for applying `rows` row changes incrementally.
    fn follow(&self, rows: u64, size: Size) -> u64 {
        // Appended rows count only if they double the table. Otherwise a steady writer would add
        // enough rows during each copy to trigger the next, and the lag would grow with the table.
        // The size is that after `size.at` changes, and the later ones are taken to be alike.
        let scaled = |net: u64| net.saturating_mul(rows) / size.at.clamp(1, rows.max(1));
        let growth = scaled(size.after.saturating_sub(size.before));
        let deleted = scaled(size.before.saturating_sub(size.after));
        let rows = if growth < size.before {
            rows.saturating_sub(growth)
        } else {
            rows
        };
        // A deletion writes no row, so it costs about as much as its decoding.
        let rewritten = written(rows, size).saturating_sub(deleted);
        rows.saturating_mul(self.decode)
            .saturating_add(deleted.min(rows).saturating_mul(self.decode))
            .saturating_add(rewritten.saturating_mul(self.write))
    }

    /// Estimates the nanoseconds for reloading the table.
    fn copy(&self, size: Size) -> u64 {
        let clearing = size.before.saturating_mul(self.clear);
        let copying = size.after.saturating_mul(self.copy);
        clearing.saturating_add(copying).saturating_add(self.table)
    }

    /// Returns true if reloading the table costs less than applying `rows` changes incrementally.
    /// The incremental cost includes the nanoseconds already `spent` on this backlog.
    pub fn prefer_copy(&self, spent: u64, rows: u64, size: Size) -> bool {
        cfg!(feature = "copy-all")
            || (written(rows, size) >= MIN_ROWS_FOR_COPY
                && spent.saturating_add(self.follow(rows, size)) > self.copy(size))
    }
}

/// Estimates how many changes remain after they are reduced to one net change per key.
fn written(rows: u64, size: Size) -> u64 {
    rows.min(size.before.max(size.after))
}

impl CopyCosts {
    /// Forgets the costs of a backlog that has been read to its end.
    pub fn end_backlog(&mut self) {
        self.tables.clear();
    }

    /// Starts a batch. Earlier costs carry over only if the mirror is `behind`.
    pub fn begin(&mut self, behind: bool, costs: &Costs) {
        self.follow_all = std::mem::take(&mut self.follow_next);
        if !behind {
            self.tables.clear();
        }
        // A table that the last batch has reloaded starts again without costs.
        self.tables.retain(|_, table| !table.copied);
        for table in self.tables.values_mut() {
            // Without an estimate, assume that the table has only the rows that changed.
            let assumed_size = Size {
                before: table.rows,
                after: table.rows,
                at: 0,
            };
            let cost = costs.follow(table.rows, table.size.unwrap_or(assumed_size));
            table.spent = table.spent.saturating_add(cost);
            table.rows = 0;
            table.size = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::costs::{LAKE, NATIVE};

    /// Returns whether a change of `rows` rows is applied by copying the table, given the table's
    /// sizes before and after it.
    fn copies(costs: &Costs, rows: u64, before: u64, after: u64) -> bool {
        costs.prefer_copy(
            0,
            rows,
            Size {
                before,
                after,
                at: rows,
            },
        )
    }

    #[cfg(not(feature = "copy-all"))]
    #[test]
    fn a_table_of_which_much_changes_is_copied() {
        for costs in [&NATIVE, &LAKE] {
            assert!(copies(costs, 3_000_000, 0, 3_000_000), "insert");
            assert!(copies(costs, 3_000_000, 3_000_000, 3_000_000), "update");
            assert!(copies(costs, 3_000_000, 3_000_000, 0), "delete");
            assert!(copies(costs, 600_000, 3_000_000, 3_000_000));
            assert!(!copies(costs, 100_000, 3_000_000, 3_000_000));
            assert!(!copies(costs, 300_000, 3_000_000, 2_700_000), "deletions");
            let earlier = Size {
                before: 500_000,
                after: 700_000,
                at: 200_000,
            };
            assert!(!costs.prefer_copy(0, 249_000, earlier), "more new rows");
            assert!(
                !copies(costs, 1_400_000, 1_600_000, 3_000_000),
                "new rows that don't double it"
            );
            assert!(!copies(costs, 9_000, 9_000, 9_000), "that takes no time");
            assert!(
                !copies(costs, 1_000_000, 100, 100),
                "few rows change again and again"
            );
        }
    }

    #[cfg(not(feature = "copy-all"))]
    #[test]
    fn a_backlog_is_followed_for_as_long_as_a_copy_takes() {
        let mut costs = CopyCosts::default();
        let size = Size {
            before: 3_000_000,
            after: 3_000_000,
            at: 1,
        };

        // Count the batches that are applied before a copy is preferred.
        let mut batches = 0;
        loop {
            costs.begin(true, &NATIVE);
            let table = costs.tables.entry("t".into()).or_default();
            table.rows = 50_000;
            table.size = Some(size);
            if NATIVE.prefer_copy(table.spent, table.rows, size) {
                break;
            }
            batches += 1;
        }
        assert_eq!(batches, 4, "one twentieth of a table at a time");

        costs.begin(false, &NATIVE);
        assert!(costs.tables.is_empty());
    }
}
