//! Plans the transaction that applies a batch.

use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::OnMismatch;
use maniac_model::source::Commit;
use maniac_model::sql::Name;
use maniac_sink::netting::NetTable;

use super::planner::Planner;
use super::recovery::Recovery;
use super::steps::{Plan, TablePlan, TableWrite, ViewStep, Watermark};
use crate::convert::narrow::{self, Widened};

/// A table whose rows a batch changes.
pub(crate) struct ChangedTable {
    /// The table's name in the source, after the batch.
    pub source: Name,
    pub rows: ChangedRows,
}

/// What a batch's commits say about the changed rows of a table.
pub(crate) enum ChangedRows {
    /// The commits have all changes, and these are the net changes.
    Decoded(NetTable),
    /// The changes are too large to decode at once.
    InPieces,
    /// The changes were not decoded, because a reload costs less.
    LeftOut,
    /// The key of a changed row contains NULL.
    NullKey,
}

impl Planner<'_> {
    /// Plans commits, of which there must be at least one. `changed` are their changed tables.
    pub(crate) fn batch<'c>(
        mut self,
        commits: &'c [Commit],
        changed: Vec<ChangedTable>,
        recovery: &Recovery,
    ) -> Result<Plan<'c>> {
        let last = commits.last().expect("a batch has a commit");
        let from = self.before.version;

        // Follow the schema changes, which decide which tables must be loaded.
        let mut previous = from;
        for commit in commits {
            // A commit that stands for pruned or unreadable ones leaves a gap in all histories.
            if commit.is_resync {
                self.mapper.add_unrecorded(previous, commit.version);
            } else if commit.spans_gap {
                self.mapper.add_gaps(previous, commit.version);
            }
            self.follow_schema(commit, previous, recovery)?;
            previous = commit.version;
        }
        self.stop_failed(recovery.failed_mappings());
        let mut writes = self.load_plans();
        for load in &writes {
            self.narrow(load.index, commits)?;
        }

        // Choose the write of each other table that has changed.
        for ChangedTable { source, rows } in changed {
            // The table is not mirrored, or has stopped.
            let Some(index) = self.tables.position(&source) else {
                continue;
            };
            if self.loads.contains_key(&source) {
                continue;
            }
            writes.push(TablePlan {
                index,
                write: self.table_write(index, rows, commits, recovery)?,
                history: Vec::new(),
            });
        }

        self.plan_histories(&mut writes, commits);
        Ok(Plan {
            version: last.version,
            commits,
            history_ends: self.histories_of_dropped_tables(),
            views: ViewStep::Update,
            watermark: Watermark::Advance {
                from,
                time_ms: last.time_ms,
            },
            ..self.finish(writes, label(&commits[0], last))
        })
    }

    /// Chooses between writing the changed rows of an existing table and reloading it.
    fn table_write(
        &mut self,
        index: usize,
        rows: ChangedRows,
        commits: &[Commit],
        recovery: &Recovery,
    ) -> Result<TableWrite> {
        if self.narrow(index, commits)? {
            return Ok(TableWrite::Reload(ReloadReason::NarrowerColumn));
        }
        let changes = match rows {
            ChangedRows::Decoded(changes) => Some(changes),
            ChangedRows::InPieces => None,
            ChangedRows::LeftOut => return Ok(TableWrite::Reload(ReloadReason::ManyRowsChanged)),
            ChangedRows::NullKey => return Ok(TableWrite::Reload(ReloadReason::NullKey)),
        };

        // The facts describe the table as it is before the batch's schema changes.
        let table = &self.tables[index];
        let stored = match self.altered.get(&table.source) {
            Some(altered) => &altered.stored,
            None => table,
        };
        // Rows are written by column position, so a table that another client has altered must be
        // reloaded.
        if recovery.has_drifted(&table.source) || !self.facts.is_intact(stored) {
            return Ok(TableWrite::Reload(ReloadReason::Drift));
        }

        let no_changes = NetTable::default();
        match self
            .facts
            .advice(stored, changes.as_ref().unwrap_or(&no_changes))?
        {
            None => {}
            Some(ReloadReason::LargeOverlay) if self.copy_in_background(index) => {}
            Some(reason) => return Ok(TableWrite::Reload(reason)),
        }
        Ok(match changes {
            Some(changes) => TableWrite::Upsert(changes),
            None => TableWrite::UpsertInPieces,
        })
    }

    /// Narrows the columns of a table that no longer need a wider type. Returns true if there were
    /// any, so that the table must be loaded.
    fn narrow(&mut self, index: usize, commits: &[Commit]) -> Result<bool> {
        let table = &self.tables[index];
        // A wider numeric type is harmless unless it has stopped a view, and a history may need it.
        let widened = if self.before.views.has_stopped() && table.history().is_none() {
            Widened::ToAnyType
        } else {
            Widened::ToVarchar
        };
        let mut columns = narrow::candidates(table, commits, widened);
        // A column is narrowed only under the policies that widen all columns.
        columns.retain(|column| {
            let policy = self.options.on_mismatch.of(&table.columns[*column]);
            matches!(
                policy,
                OnMismatch::Stop | OnMismatch::Widen | OnMismatch::Round
            )
        });
        if columns.is_empty() {
            return Ok(false);
        }

        let at = commits[commits.len() - 1].version;
        let Some(narrowed) = self.facts.narrowed(table, &columns, at)? else {
            return Ok(false);
        };
        *self.tables.table(index) = narrowed;
        Ok(true)
    }
}

/// Describes the versions of a batch, such as `versions 3 to 7`.
fn label(first: &Commit, last: &Commit) -> String {
    // A commit may stand for several versions, of which `first.first` is the earliest.
    if first.first < last.version {
        format!("versions {} to {}", first.first, last.version)
    } else {
        format!("version {}", last.version)
    }
}
