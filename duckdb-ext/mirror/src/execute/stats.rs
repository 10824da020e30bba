//! Counts the work of loads and batches.

use std::ops::AddAssign;

use maniac_model::sql::Name;

/// The counters of a table load or of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct WriteStats {
    /// Rows written or deleted. Several changes to one key count once.
    pub rows: u64,
    /// Columns widened to hold a mismatched value.
    pub widened: u64,
    /// Values rounded to fit their column.
    pub rounded: u64,
    /// Values moved to the rejects table.
    pub rejected: u64,
    /// Failed evaluations of mapping expressions.
    pub failed: u64,
    /// Tables reloaded after drift, and views recomputed or stopped after an error.
    pub repaired: u64,
    /// Whether a batch has created, altered or dropped a table.
    pub altered: bool,
}

impl AddAssign for WriteStats {
    fn add_assign(
        &mut self,
        WriteStats {
            rows,
            widened,
            rounded,
            rejected,
            failed,
            repaired,
            altered,
        }: WriteStats,
    ) {
        self.rows += rows;
        self.widened += widened;
        self.rounded += rounded;
        self.rejected += rejected;
        self.failed += failed;
        self.repaired += repaired;
        self.altered |= altered;
    }
}

/// A table of a mirror that has just been attached or reconfigured.
#[derive(Clone, Debug, PartialEq)]
pub struct LoadedTable {
    /// The table's name in the mirror.
    pub table: Name,
    /// The counters of its load. Only `rows` is set if the table already existed.
    pub copied: WriteStats,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_split_batch_add_up_in_every_counter() {
        let stats = |n, altered| WriteStats {
            rows: n,
            widened: n,
            rounded: n,
            rejected: n,
            failed: n,
            repaired: n,
            altered,
        };
        let mut total = stats(1, true);
        total += stats(2, false);
        assert_eq!(total, stats(3, true));
    }
}
