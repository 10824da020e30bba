//! Names the work that a virtual table needs once the rows of a merge are in place.

use maniac_sql::Name;

/// A step to run for a virtual table after all rows are in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Index {
    /// The name of the virtual table.
    pub table: Name,
    /// The action to take.
    pub step: IndexStep,
}

/// The action that a virtual table needs after a merge or a changeset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexStep {
    /// Rows are written through the virtual table, so its module must be loaded.
    Write,
    /// Settings of FTS5 have changed in its shadow table `_config`.
    Configure,
    /// The index is rebuilt from its external content table.
    Rebuild,
    /// Like `Rebuild`, if the merge has resolved a conflict.
    RebuildAfterConflicts,
    /// The shadow tables were written directly, so the module's cache is stale.
    Reread,
}
