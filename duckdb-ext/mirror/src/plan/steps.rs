//! Defines a plan, which is plain data.

use maniac_base::Version;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{History, MirrorTable, Step, Tables};
use maniac_model::source::Commit;
use maniac_model::sql::Name;
use maniac_sink::netting::NetTable;
use maniac_sink::upsert::Outcome;

use crate::state::mapper::Mapper;

/// All that one transaction writes. The fields from `schema` on are in the order of execution.
pub(crate) struct Plan<'c> {
    /// The version that the tables have afterwards.
    pub version: Version,
    /// The commits that lead to that version, if the plan is that of a batch.
    pub commits: &'c [Commit],
    /// The definitions of the tables afterwards. A load may still widen their columns.
    pub tables: Tables,
    /// The mappings and their state afterwards.
    pub mapper: Mapper,
    /// The tables that the stored column metadata describes, or `None` if that is unknown.
    pub stored_tables: Option<Tables>,

    pub schema: Vec<SchemaStep>,
    pub writes: Vec<TablePlan>,
    pub history_ends: Vec<HistoryEnd>,
    pub views: ViewStep,
    pub watermark: Watermark,
    /// Describes the transaction in the target's log.
    pub label: String,
}

/// A change that precedes all writes of rows.
#[derive(Debug, PartialEq)]
pub(crate) enum SchemaStep {
    /// Alters or drops a table, together with its rejects.
    Table(Step),
    /// Lets the materialized views find a table under its new name in the mirror.
    RenameInViews { from: Name, to: Name },
    /// Drops the translations of the source's views.
    DropSourceViews,
    /// Drops the tables of all materialized views, which must then be built again.
    DropViews,
    /// Marks all materialized views to be built again, and keeps their tables.
    InvalidateViews,
}

/// The writes to one table and to its history.
pub(crate) struct TablePlan {
    /// The table's position in [`Plan::tables`].
    pub index: usize,
    pub write: TableWrite,
    pub history: Vec<HistoryWrite>,
}

/// The way in which a table's rows reach the plan's version.
pub(crate) enum TableWrite {
    /// No row has changed.
    Keep,
    /// Writes these net changes.
    Upsert(NetTable),
    /// Reads the net changes from the source and writes them, one piece at a time.
    UpsertInPieces,
    /// Loads a table that does not exist, or that a schema step drops.
    Load(ReloadReason),
    /// Replaces an existing table.
    Reload(ReloadReason),
}

/// A step that brings a table's history up to date, after all tables have been written.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum HistoryWrite {
    /// Records the row versions of each commit, which it reads from the source.
    EachCommit,
    /// Adds the columns that the table has gained, and that are NULL in its existing rows.
    AddColumns,
    /// Compares the rows that a [`TableWrite::Upsert`] has changed with the history.
    ChangedKeys,
    /// Creates the history or adapts its columns, and compares all rows with it.
    AllRows,
}

/// The end of some rows of a history.
#[derive(Debug, PartialEq)]
pub(crate) enum HistoryEnd {
    /// Ends all current rows, because the table has been dropped.
    TableDropped(History),
    /// Invalidates the changes after this version, which a restored source no longer has.
    VersionsLost(History, Version),
}

/// The work on all materialized views.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ViewStep {
    /// Updates them. They are planned again only if the definition of a table has changed.
    Update,
    /// Plans them again, and updates them.
    Replan,
    /// Leaves the stale ones to a later transaction.
    Postpone,
}

/// The way in which the transaction records its version. Each fails if another process has taken
/// the mirror over.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Watermark {
    /// Creates the metadata tables of a new mirror.
    Create,
    /// Advances from one version to that of the batch's last commit, which has this time.
    Advance { from: Version, time_ms: i64 },
    /// Stores the source, the selection and a version that may be lower than before.
    Rebase,
    /// Stores the unchanged version.
    Keep,
}

/// A fact that the execution has learned, and that keeps a table's changes from being written.
#[derive(Debug, PartialEq)]
pub(crate) enum Obstacle {
    /// The columns with these indexes have got values that do not fit their types.
    Mismatches(Vec<usize>),
    /// The source cannot supply the changes in pieces.
    NoPieces,
    /// The key of a changed row contains NULL.
    NullKey,
    /// The sink advises a reload, now that it has seen a piece.
    Advice(ReloadReason),
    /// The table does not have the rows that the changes expect.
    WrongRows,
    /// Several rows have one key.
    DuplicateKey,
}

impl Obstacle {
    /// Returns the obstacle that a write has met, if it has not been applied.
    pub(crate) fn of(outcome: Outcome) -> Option<Obstacle> {
        match outcome {
            Outcome::Applied => None,
            Outcome::Diverged => Some(Obstacle::WrongRows),
            Outcome::Clashed => Some(Obstacle::DuplicateKey),
        }
    }
}

impl TablePlan {
    /// Plans a write of `table` after which its history, if it has one, compares all rows.
    pub(super) fn whole(index: usize, table: &MirrorTable, write: TableWrite) -> TablePlan {
        let history = match table.history() {
            Some(_) => vec![HistoryWrite::AllRows],
            None => Vec::new(),
        };
        TablePlan {
            index,
            write,
            history,
        }
    }

    /// Decides again after an obstacle: the table is reloaded.
    pub(crate) fn overcome(&mut self, obstacle: &Obstacle) {
        let reason = match obstacle {
            Obstacle::Mismatches(_) => ReloadReason::WiderColumn,
            Obstacle::NoPieces => ReloadReason::ManyRowsChanged,
            Obstacle::NullKey => ReloadReason::NullKey,
            Obstacle::Advice(reason) => *reason,
            Obstacle::WrongRows => ReloadReason::Drift,
            Obstacle::DuplicateKey => ReloadReason::DuplicateKey,
        };
        self.write = TableWrite::Reload(reason);

        // A reload may change any row. The versions of each commit still come from the source.
        if !self.history.is_empty() {
            self.history
                .retain(|write| *write == HistoryWrite::EachCommit);
            self.history.push(HistoryWrite::AllRows);
        }
    }
}
