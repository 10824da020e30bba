//! The state of one step of a view.

use std::sync::Arc;

use super::backfill::Backfill;
use super::bloat::Bloat;
use super::index::Index;
use super::table::{Demand, MIN_ROWS, ViewTable, count};
use crate::plan::affected_keys::AffectedKeys;
use crate::plan::statements::Statements;
use crate::plan::step_plan::{Class, Shape, StepPlan};
use maniac_model::error::Result;
use maniac_model::sql::{Name, Sql, ident, sql};
use maniac_sink::reuse::{ColumnDefinition, clear_table};
use maniac_sink::{Connection, OldRows, Operation, Sink, TransactionEnd};

/// The name of a new backing table until it replaces the old one, in the same transaction.
const REPLACEMENT: &str = "_maniac_replacement";
/// After a comparison has found that most rows differ, this many updates write without one.
const SKIPPED_COMPARISONS: u32 = 20;
/// The table is replaced if the changed partitions have more than this share of its rows.
const REPLACE_ABOVE_PERCENT: u64 = 60;
/// The same share if most recomputed rows differ. It is lower because rows that differ are also
/// deleted, and cause compactions.
const REPLACE_DIFFERING_ABOVE_PERCENT: u64 = 20;

/// The state of the step that a [`StepPlan`] describes. Its *pending delta* is a table that
/// collects the changes of its joined rows during a batch, and is applied at the end.
#[derive(Clone, Debug)]
pub(crate) struct StepState {
    pub name: Name,
    pub plan: Arc<StepPlan>,
    /// True if the current transaction has a pending delta for this step.
    pub has_changes: bool,
    /// True if the pending delta may remove rows.
    pub has_removed: bool,
    /// True if the step will be recomputed. Its pending delta is then incomplete or missing.
    pub is_stale: bool,
    /// The progress of the backfill, while it is incomplete.
    pub backfill: Option<Backfill>,
    pub index: Index,
    pub bloat: Bloat,
    /// The number of further updates that write recomputed rows without comparing them.
    pub comparisons_to_skip: u32,
    /// The number of batches that were applied as deltas.
    pub incremental_updates: u64,
    /// The number of batches for which the step was recomputed.
    pub recomputations: u64,
}

impl StepState {
    pub(crate) fn new(name: &str, plan: &Arc<StepPlan>) -> StepState {
        let name = name.into();
        let plan = plan.clone();
        StepState {
            name,
            plan,
            has_changes: false,
            has_removed: false,
            is_stale: false,
            backfill: None,
            index: Index::default(),
            bloat: Bloat::default(),
            comparisons_to_skip: 0,
            incremental_updates: 0,
            recomputations: 0,
        }
    }

    /// Returns the plan, restricted to the slices that have been backfilled.
    pub(crate) fn backfilled_plan(&self) -> Arc<StepPlan> {
        match &self.backfill {
            Some(slices) => Arc::new(slices.completed_plan(&self.plan)),
            None => self.plan.clone(),
        }
    }

    /// Returns the plan by which the step gets its first rows: `rows`, or else those of its inputs.
    fn initial_plan(&self, rows: Option<&Sql>) -> Arc<StepPlan> {
        let mut plan = self.backfilled_plan();
        if let Some(rows) = rows {
            Arc::make_mut(&mut plan).query = rows.clone();
        }
        plan
    }

    /// Like [`StepState::create`], for a backing table that exists in a lake.
    pub(crate) fn refill(&self, connection: &Connection, rows: Option<&Sql>) -> Result<()> {
        let statements = Statements {
            target: &connection.target,
            name: &self.name,
            plan: &self.initial_plan(rows),
        };
        let query = statements.sorted(&statements.all_rows());
        let columns = ColumnDefinition::describe(connection, &sql!("FROM ({query})"))?;
        // The table is emptied and altered instead of replaced, so that its change feed continues.
        clear_table(connection, &self.name, &columns, &statements.lake_layout())?;
        connection
            .session
            .run(&sql!("INSERT INTO {} {query}", statements.backing_table()))?;
        Ok(())
    }

    /// Creates the backing table, and fills it from `rows` or else from the step's inputs.
    pub(crate) fn create(&self, sink: &mut Sink, rows: Option<&Sql>) -> Result<()> {
        let plan = self.initial_plan(rows);
        let Connection {
            session, target, ..
        } = sink.connection();
        let statements = Statements {
            target,
            name: &self.name,
            plan: &plan,
        };
        for statement in statements.creation() {
            session.run(&statement)?;
        }
        Ok(())
    }

    /// Applies the pending delta in `changes`. Returns false if the rows are known to be unchanged.
    /// With `can_replace`, a recomputation makes a new table. `demand` says what the step's readers
    /// need to know of the change.
    pub(crate) fn update(
        &mut self,
        sink: &mut Sink,
        changes: &Sql,
        demand: Demand,
        can_replace: bool,
    ) -> Result<bool> {
        let plan = &self.backfilled_plan();
        let Connection {
            session, target, ..
        } = sink.connection();
        let statements = Statements {
            target,
            name: &self.name,
            plan,
        };
        let table = ViewTable::new(session, statements, demand);
        if plan.row_key.is_some() {
            let changed = table.replace_keys(sink.as_hot_tier(), changes)?;
            self.bloat.dead += table.dead_rows.get();
            self.incremental_updates += 1;
            self.has_changes = false;
            self.has_removed = false;
            return Ok(changed);
        }

        // Once most recomputed rows have differed from the stored ones, the next few updates write
        // them without a comparison.
        let skips_comparison = self.comparisons_to_skip > 0;
        if skips_comparison {
            self.comparisons_to_skip -= 1;
        }
        table.is_mostly_changed.set(skips_comparison);

        // Write a new table, rewrite all rows in place, or apply the delta. With `Shape::Groups`,
        // each changed group or partition is recomputed, which may be most of the table.
        let has_partitions = matches!(plan.shape, Shape::Groups { .. }) && self.backfill.is_none();
        let is_replaced = can_replace
            && (self.is_stale || (has_partitions && is_worth_replacing(&table, changes)?));
        let changed = if is_replaced {
            let rows = table.statements.all_rows();
            self.replace_table(sink, &rows)?;
            self.bloat = Bloat::default();
            true
        } else {
            let changed = if self.is_stale {
                table.rewrite(&table.statements.all_rows(), None)?
            } else {
                table.update(changes, self.has_removed, self.index.exists)?
            };
            if table.is_mostly_changed.get() && !skips_comparison && self.backfill.is_none() {
                self.comparisons_to_skip = SKIPPED_COMPARISONS;
            }
            self.bloat.dead += table.dead_rows.get();
            changed
        };

        if is_replaced || self.is_stale || plan.class == Class::Whole {
            self.recomputations += 1
        } else {
            self.incremental_updates += 1
        }
        self.has_changes = false;
        self.has_removed = false;
        self.is_stale = false;
        Ok(changed)
    }

    /// Copies a bloated native table without its dead rows, in a transaction of its own.
    pub(crate) fn reclaim(&mut self, sink: &mut Sink) -> Result<()> {
        let Connection {
            session, target, ..
        } = sink.connection();
        let statements = Statements {
            target,
            name: &self.name,
            plan: &self.plan,
        };
        // A lake's own maintenance compacts its tables, and a hot tier those that read the lake.
        let is_compacted = target.is_lake() || sink.is_merged(&self.name);
        if is_compacted || !self.bloat.is_due(session, || statements.backing_table())? {
            return Ok(());
        }
        let rows = statements.sorted(&sql!("FROM {}", statements.backing_table()));
        // After a failure, the next attempt waits for as many dead rows again.
        self.bloat.dead = 0;
        sink.begin()?;
        let replaced = self.replace_table(sink, &rows);
        // End the transaction in any case. If both fail, its error is the one that is returned.
        sink.end(TransactionEnd::after(&replaced))?;
        replaced?;
        self.index = Index::default();
        Ok(())
    }

    /// Replaces the backing table with one that has the result of `rows`, and no index.
    fn replace_table(&self, sink: &mut Sink, rows: &Sql) -> Result<()> {
        let Connection {
            session, target, ..
        } = sink.connection();
        let new = target.table(REPLACEMENT);
        let name = self.plan.backing_table(&self.name, target);
        let statements = Statements {
            target,
            name: &self.name,
            plan: &self.plan,
        };
        for statement in statements.create_table(&new, rows) {
            session.run(&statement)?;
        }
        sink.execute(Operation::Drop(&name, OldRows::Valid))?;
        sink.connection()
            .session
            .run(&sql!("ALTER TABLE {new} RENAME TO {}", ident(&name)))?;
        Ok(())
    }
}

/// Returns true if computing a new table is cheaper than rewriting the changed partitions.
fn is_worth_replacing(table: &ViewTable<'_>, changes: &Sql) -> Result<bool> {
    let ViewTable {
        session,
        statements,
        ..
    } = table;
    let min_percent = if table.is_mostly_changed.get() {
        REPLACE_DIFFERING_ABOVE_PERCENT
    } else {
        REPLACE_ABOVE_PERCENT
    };
    let rows = count(session, &statements.backing_table())?;
    if rows < MIN_ROWS {
        return Ok(false);
    }
    let Some(changed_partitions) =
        AffectedKeys::find_changed(*session, changes, statements.key_types())?
    else {
        return Ok(false);
    };
    let changed_rows = count(
        session,
        &statements.stored_groups(Some(&changed_partitions)),
    )?;
    Ok(changed_rows * 100 > rows * min_percent)
}
