//! Plans the writes to history tables.

use std::sync::Arc;

use maniac_model::schema::{History, MirrorTable, Step};
use maniac_model::source::{Commit, Value};
use maniac_model::sql::Name;
use maniac_sink::StagedHistory;

use super::planner::Planner;
use super::steps::{HistoryEnd, HistoryWrite, TablePlan, TableWrite};
use crate::convert::narrow::{self, Widened};
use crate::convert::rejects::has_mismatch;
use crate::state::MirrorState;

/// Returns true if a commit must have a batch of its own, because it may alter or reload a table
/// that has a history.
pub(crate) fn needs_own_batch(state: &MirrorState, commit: &Commit) -> bool {
    // A table is reloaded if the commit lacks its changed rows, if a column may return to a
    // narrower type, or if a value does not fit its column.
    let is_irregular = |table: &Arc<MirrorTable>| {
        commit.unfollowed().any(|name| *name == table.source)
            || !narrow::candidates(table, std::slice::from_ref(commit), Widened::ToVarchar)
                .is_empty()
            || commit.tables.iter().any(|changes| {
                changes.table == table.source && has_mismatch(&state.tables, changes, |_| true)
            })
    };
    if !state.mapper.has_histories() {
        return false;
    }
    let mut with_history = state
        .tables
        .iter()
        .filter(|table| table.history().is_some());
    commit.schema.is_some() || with_history.any(is_irregular)
}

impl Planner<'_> {
    /// Completes the writes of a batch with those to the tables' histories.
    pub(super) fn plan_histories(&self, writes: &mut Vec<TablePlan>, commits: &[Commit]) {
        if !self.mapper.has_histories() {
            return;
        }
        // A history follows a schema change of its table, even if no row has changed.
        for (index, table) in self.tables.iter().enumerate() {
            let needs_write = table.history().is_some() && !self.steps_of(table).is_empty();
            if needs_write && writes.iter().all(|plan| plan.index != index) {
                writes.push(TablePlan {
                    index,
                    write: TableWrite::Keep,
                    history: Vec::new(),
                });
            }
        }

        // The table receives only the net changes of several commits, but its history needs each.
        let is_regular = !commits
            .iter()
            .any(|commit| needs_own_batch(self.before, commit));
        let has_several = is_regular && commits.len() > 1;
        for plan in writes {
            let table = &self.tables[plan.index];
            let Some(history) = table.history() else {
                continue;
            };
            // A history that is new, or that another client has dropped, starts from all rows.
            let Some(columns) = self.facts.columns(&history.name) else {
                plan.history = vec![HistoryWrite::AllRows];
                continue;
            };
            plan.history = match &plan.write {
                TableWrite::Upsert(_) if has_several => vec![HistoryWrite::EachCommit],
                // A comparison would read all keys of the table and of its history.
                TableWrite::Upsert(_)
                    if is_regular && StagedHistory::suits(self.facts.target(), table) =>
                {
                    vec![HistoryWrite::EachCommit]
                }
                TableWrite::Reload(_) if has_several => {
                    vec![HistoryWrite::EachCommit, HistoryWrite::AllRows]
                }
                TableWrite::Keep | TableWrite::Upsert(_) => {
                    after_steps(self.steps_of(table), &columns)
                }
                // The changed keys are unknown.
                TableWrite::UpsertInPieces | TableWrite::Load(_) | TableWrite::Reload(_) => {
                    vec![HistoryWrite::AllRows]
                }
            };
        }
    }

    /// Returns the steps by which the plan alters a table in place.
    fn steps_of(&self, table: &MirrorTable) -> &[Step] {
        match self.altered.get(&table.source) {
            Some(altered) => &altered.steps,
            None => &[],
        }
    }

    /// Returns the histories that end because the plan drops their tables.
    pub(super) fn histories_of_dropped_tables(&self) -> Vec<HistoryEnd> {
        let former = &self.before.mapper;
        if !former.has_histories() {
            return Vec::new();
        }
        // A table that has stopped is missing from the tables too, but its history must stay open.
        let has_stopped = |name: &Name| {
            let mut stopped = self.mapper.stopped().values();
            stopped.any(|stopped| stopped.table.as_ref() == Some(name))
        };
        let mut gone = Vec::new();
        for table in self.before.tables.unlike(&self.tables) {
            if self.tables.position(&table.source).is_none() && !has_stopped(&table.name) {
                gone.push(&table.source);
            }
        }
        // A table that is no longer stopped has been dropped, or has restarted.
        for (source, stopped) in former.stopped() {
            if stopped
                .table
                .as_ref()
                .is_some_and(|name| !has_stopped(name))
            {
                gone.push(source);
            }
        }

        let mut ends = Vec::new();
        for source in gone {
            // The rows of a table that may have a successor are not known to be deleted.
            if !self.mapper.lineage().may_have_successor(source)
                && let Some(history) = former.mappings().history_of(source)
                && !self.is_continued(&history)
            {
                ends.push(HistoryEnd::TableDropped(history));
            }
        }
        ends
    }

    /// Returns true if a table, stopped or not, has this history after the plan.
    fn is_continued(&self, history: &History) -> bool {
        let mut live = self.tables.iter().filter_map(|table| table.history());
        let stopped = self.mapper.stopped().keys();
        let mut of_stopped = stopped.filter_map(|source| self.mapper.mappings().history_of(source));
        live.any(|other| other.name.is_spelled(&history.name))
            || of_stopped.any(|other| other == *history)
    }
}

/// Returns the writes to a history that has these `columns`, after its table has been altered by
/// `steps` and has received the changes of one commit.
fn after_steps(steps: &[Step], columns: &[Name]) -> Vec<HistoryWrite> {
    let mut writes = vec![HistoryWrite::ChangedKeys];
    for step in steps {
        match step {
            // A history keeps the columns that its table has lost.
            Step::Drop { .. } | Step::RenameTable { .. } | Step::DropColumn { .. } => {}
            // All rows get a new version, which has the column under its new name.
            Step::RenameColumn { .. } => return vec![HistoryWrite::AllRows],
            Step::AddColumn {
                column, default, ..
            } => {
                // The history may still have the values of an earlier column with this name.
                let has_column = columns.contains(&column.name);
                if has_column || *default != Value::Null {
                    return vec![HistoryWrite::AllRows];
                }
                writes = vec![HistoryWrite::AddColumns, HistoryWrite::ChangedKeys];
            }
        }
    }
    writes
}
