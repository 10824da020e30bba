//! The result of comparing a table's b-trees, before any row is compared.

use std::sync::Arc;

use maniac_base::PageNo;
use maniac_sqlite_format::{Database, Table};

use crate::DiffError;
use crate::overflow::Chains;
use crate::row_diff::{RowDiffer, TableShape};
use crate::tree_diff::TreeDiff;

/// A b-tree in one of the two snapshots.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotTree<'a, 's> {
    /// `None` if the database is empty.
    pub db: Option<&'a Database<'s>>,
    /// `None` if the table does not exist in this snapshot.
    pub root: Option<PageNo>,
}

/// The pages of one table whose rows may differ.
pub(crate) struct TablePages<'a, 's> {
    pub table: &'a Table,
    /// Describes how to decode and identify the table's rows.
    pub shape: &'a Arc<TableShape>,
    pub old: SnapshotTree<'a, 's>,
    pub new: SnapshotTree<'a, 's>,
    /// The runs of cells that may differ.
    pub diff: &'a TreeDiff,
    /// Decides which overflow chains may have changed.
    pub chains: &'a Chains,
}

/// Examines a table, and returns true if its rows are to be added to the changeset.
pub(crate) type TableVisitor<'f> =
    &'f mut dyn FnMut(&TablePages<'_, '_>) -> Result<bool, DiffError>;

impl<'a, 's> TablePages<'a, 's> {
    pub(crate) fn differ(&self) -> RowDiffer<'a, 's> {
        RowDiffer::new(self.shape, self.old.db, self.new.db, self.chains)
    }
}
