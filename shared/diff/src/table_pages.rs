//! The result of comparing a table's b-trees, before any row is compared.

use std::sync::Arc;

use maniac_sqlite_format::Table;

use crate::DiffError;
use crate::extent::{Extent, Side, estimate, extent};
use crate::overflow::Chains;
use crate::row_counts::RowCounts;
use crate::row_diff::{RowDiffer, TableShape};
use crate::tree_diff::TreeDiff;

/// The pages of one table whose rows may differ.
pub(crate) struct TablePages<'a, 's> {
    pub table: &'a Table,
    pub shape: &'a Arc<TableShape>,
    pub old: Side<'a, 's>,
    pub new: Side<'a, 's>,
    pub diff: &'a TreeDiff,
    pub chains: &'a Chains,
}

/// Examines a table, and returns true if its rows are to be added to the changeset.
pub(crate) type TableVisitor<'f> = &'f mut dyn FnMut(&TablePages<'_, '_>) -> Result<bool, DiffError>;

impl<'a, 's> TablePages<'a, 's> {
    pub fn extent(&self) -> Result<Extent, DiffError> {
        extent(self.old, self.new, self.diff, !self.table.without_rowid)
    }

    /// Returns true if comparing the rows costs little more than sampling them.
    pub fn is_small(&self) -> Result<bool, DiffError> {
        const MAX_SEGMENTS: usize = 256;
        const MAX_BYTES: u64 = 1 << 20;
        Ok(self.diff.old.len() + self.diff.new.len() <= MAX_SEGMENTS && self.extent()?.bytes <= MAX_BYTES)
    }

    pub fn estimate(&self) -> Result<RowCounts, DiffError> {
        let RowCounts { inserts, updates, deletes } =
            estimate(self.old, self.new, self.diff, !self.table.without_rowid)?;
        // With a key other than the rowid, an update can look like a delete and an insert. A
        // difference of less than a tenth between those is the error of the samples.
        let moved = if self.shape.by_rowid { 0 } else { inserts.min(deletes) };
        let net = |rows: u64| if rows - moved > moved / 10 { rows - moved } else { 0 };
        Ok(RowCounts { inserts: net(inserts), updates: updates + moved, deletes: net(deletes) })
    }

    pub fn differ(&self) -> RowDiffer<'a, 's> {
        RowDiffer::new(self.shape, self.old.db, self.new.db, self.chains)
    }
}
