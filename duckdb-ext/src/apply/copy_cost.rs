//! Whether a batch follows a table's changes row by row or copies the table as the batch leaves it, whichever costs less.
//!
//! ```text
//!   follow   each change is decoded and netted; each row that changed is found, deleted and written
//!   copy     the rows that the table then has are written; its changes in the batch are not even decoded
//! ```
//!
//! It is decided before a commit's rows are decoded, from about how many there are and about how many rows the table has. What
//! a mirror that is behind has spent on following a table counts until it has caught up: so in a backlog, too, no more is
//! spent on following a table than on a copy of it, however many batches it takes.

use std::collections::HashMap;

use maniac_base::Version;

use crate::source::Extent;
use crate::target::Costs;

/// Fewer changed rows are followed: the table stays what others know it as, and none of this takes long. (With the feature
/// `copy-all`, which tests are run with, tables are copied as often as they may be.)
pub const FROM_ROWS: u64 = if cfg!(feature = "copy-all") { 1 } else { 10_000 };

/// A transaction's changes of one table that take more memory are not held in it.
const MOST_MEMORY: u64 = 96 << 20;
/// What a changed row takes beside its bytes.
const ROW_MEMORY: u64 = 300;

pub fn is_large(extent: Extent) -> bool {
    extent.rows.saturating_mul(ROW_MEMORY).saturating_add(extent.bytes) > MOST_MEMORY
}

/// How often a table's size is looked up: when so many more of its rows have changed than at the last time, in percent.
pub const LOOK_AGAIN: u64 = 25;

/// Whether a backlog is applied as one transaction, whose changes are told by the pages that differ between its ends, and not
/// by its changesets. To read a byte of these takes ten times as long as to compare one of a page.
pub fn is_worth_joining(changesets: u64, pages: u64) -> bool {
    cfg!(feature = "copy-all") || changesets > 1 << 20 && changesets.saturating_mul(10) > pages
}

/// What is known of the tables that changed since the mirror was last up to date, by their names in the source in lower case.
#[derive(Debug, Default)]
pub struct CopyCosts {
    pub tables: HashMap<String, Counted>,
    /// A copy was refused: the batch follows everything.
    pub follow_all: bool,
    pub follow_next: bool,
    /// Up to here, transactions are read one by one.
    pub each: Version,
}

/// What becomes of a table in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Follow,
    Copy,
    /// To follow it costs less, and takes more memory than a batch may.
    TooMuch,
}

#[derive(Debug, Default)]
pub struct Counted {
    /// Changed rows that the batch has.
    pub rows: u64,
    /// Spent on following earlier batches.
    pub spent: u64,
    pub size: Option<Size>,
    pub copied: bool,
}

/// About how many rows a table has.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub before: u64,
    pub after: u64,
    /// Changed rows when that was looked up.
    pub at: u64,
}

impl Costs {
    fn follow(&self, rows: u64, size: Size) -> u64 {
        // Rows by which a table grows count only if they double it. Otherwise a writer that appends without pause would bring
        // enough rows during each copy for the next one, and the lag would grow with the table.
        let growth = size.after.saturating_sub(size.before);
        let rows = if growth < size.before { rows.saturating_sub(growth) } else { rows };
        rows.saturating_mul(self.decode).saturating_add(written(rows, size).saturating_mul(self.write))
    }

    fn copy(&self, size: Size) -> u64 {
        size.after.saturating_mul(self.copy).saturating_add(self.table)
    }

    pub fn prefer_copy(&self, spent: u64, rows: u64, size: Size) -> bool {
        cfg!(feature = "copy-all")
            || written(rows, size) >= FROM_ROWS && spent.saturating_add(self.follow(rows, size)) > self.copy(size)
    }
}

/// So many rows are written when changes have been netted.
fn written(rows: u64, size: Size) -> u64 {
    rows.min(size.before.max(size.after))
}

impl CopyCosts {
    /// A batch begins. `behind`: it is one of a backlog.
    pub fn begin(&mut self, behind: bool, costs: &Costs) {
        self.follow_all = std::mem::take(&mut self.follow_next);
        if !behind {
            self.tables.clear();
        }
        self.tables.retain(|_, table| !table.copied);
        for table in self.tables.values_mut() {
            let any = Size { before: table.rows, after: table.rows, at: 0 };
            table.spent = table.spent.saturating_add(costs.follow(table.rows, table.size.unwrap_or(any)));
            (table.rows, table.size) = (0, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::{LAKE, NATIVE};

    fn copies(costs: &Costs, rows: u64, before: u64, after: u64) -> bool {
        costs.prefer_copy(0, rows, Size { before, after, at: rows })
    }

    #[cfg(not(feature = "copy-all"))]
    #[test]
    fn a_table_of_which_much_changes_is_copied() {
        for costs in [&NATIVE, &LAKE] {
            assert!(copies(costs, 3_000_000, 0, 3_000_000), "insert");
            assert!(copies(costs, 3_000_000, 3_000_000, 3_000_000), "update");
            assert!(copies(costs, 3_000_000, 3_000_000, 0), "delete");
            assert!(copies(costs, 400_000, 3_000_000, 3_000_000));
            assert!(!copies(costs, 100_000, 3_000_000, 3_000_000));
            assert!(!copies(costs, 1_400_000, 1_600_000, 3_000_000), "new rows that don't double it");
            assert!(!copies(costs, 9_000, 9_000, 9_000), "that takes no time");
            assert!(!copies(costs, 1_000_000, 100, 100), "few rows change again and again");
        }
    }

    #[cfg(not(feature = "copy-all"))]
    #[test]
    fn a_backlog_is_followed_for_as_long_as_a_copy_takes() {
        let mut weighing = CopyCosts::default();
        let size = Size { before: 3_000_000, after: 3_000_000, at: 1 };
        let batches = (0..).take_while(|_| {
            weighing.begin(true, &NATIVE);
            let table = weighing.tables.entry("t".to_string()).or_default();
            (table.rows, table.size) = (50_000, Some(size));
            !NATIVE.prefer_copy(table.spent, table.rows, size)
        });
        assert_eq!(batches.count(), 4, "one twentieth of a table at a time");
        weighing.begin(false, &NATIVE);
        assert!(weighing.tables.is_empty());
    }
}
