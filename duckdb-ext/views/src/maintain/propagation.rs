//! Carries the changes of a batch from the mirror's tables through the steps of its views.
//!
//! The temporary table `DELTA` holds the delta of the table or step that was just written. It is
//! joined into the pending delta of each [step](super::step::StepState) that reads it.

use super::histories::history_of;
use super::materialized_views::{MaterializedViews, pending_delta};
use super::small_delta::MAX_CHANGED;
use super::table::{Demand, ViewTable};
use super::view::View;
use crate::plan::affected_keys::AffectedKeys;
use crate::plan::delta::{
    DELTA, Fill, RowAge, TableDelta, append_delta, create_delta, delta_query,
};
use crate::plan::graph::Graph;
use crate::plan::statements::Statements;
use crate::plan::step_plan::{Cost, StepPlan};
use crate::view_plan::{PROJECTED, ViewPlan};
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::source::Value;
use maniac_model::sql::{Sql, sql};
use maniac_sink::netting::{Net, NetTable};
use maniac_sink::{Connection, Sink, upsert};

/// Identifies a step within [`MaterializedViews`].
#[derive(Clone, Copy)]
struct StepId {
    /// The index of the view.
    view: usize,
    /// The index among the steps of that view.
    step: usize,
}

impl MaterializedViews {
    /// Returns true if an incremental view needs the old and the new rows of these changes.
    pub fn needs_delta(&self, table: &MirrorTable, changes: &NetTable) -> bool {
        let views = self
            .list
            .iter()
            .filter(|view| view.is_incremental_over(&table.name));
        views
            .flat_map(|view| &view.steps)
            .any(|step| is_affected(&step.plan, table, changes))
    }

    /// Captures the old rows. Call this before writing `changes`.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn before_write(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
    ) -> Result<()> {
        let keys = changes.keys(|net| !matches!(net, Net::Insert(_)));
        if keys.is_empty() || !self.needs_delta(table, changes) {
            return Ok(());
        }
        capture_rows(connection, table, &keys, RowAge::Old, Fill::Create)
    }

    /// Captures the new rows and propagates the delta. Call this after writing `changes`.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn after_write(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
    ) -> Result<()> {
        if changes.changes.is_empty() || !self.reads(&table.name) {
            return Ok(());
        }
        // If rows were removed, `before_write` has created `DELTA`, and the new rows are appended.
        let has_removed = changes.deleted() > 0;
        let keys = changes.keys(|net| !matches!(net, Net::Delete));
        if !keys.is_empty() && self.needs_delta(table, changes) {
            let fill = if has_removed {
                Fill::Append
            } else {
                Fill::Create
            };
            capture_rows(connection, table, &keys, RowAge::New, fill)?;
        }
        let remaining = self.apply_small_delta(connection, table, changes, DELTA)?;
        self.propagate(connection, table, &remaining, Some(changes))
    }

    /// Replaces [`Self::before_write`] and [`Self::after_write`] when the caller has the old and
    /// the new rows as FROM items. Call this after the write.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn rows_replaced(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
        [old, new]: [&Sql; 2],
    ) -> Result<()> {
        let delta = delta_query(old, new);
        let remaining = self.apply_small_delta(connection, table, changes, &delta)?;
        if !remaining.is_empty() {
            connection.session.run(&create_delta(&delta))?;
        }
        self.propagate(connection, table, &remaining, Some(changes))
    }

    /// Runs `change`, which writes `keys` in the history table of `table`, and propagates its
    /// delta.
    ///
    /// # Errors
    /// Fails if `change` or a statement fails.
    pub fn around_history(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        keys: &[&[Value]],
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let dependents = table
            .history()
            .map_or(Vec::new(), |history| self.dependents(&history.name));
        if dependents.is_empty() {
            return change();
        }
        // Without its table or its key columns, the history table has no rows to capture.
        let Some(history) = history_of(connection, table) else {
            return change();
        };
        capture_rows(connection, &history, keys, RowAge::Old, Fill::Create)?;
        change()?;
        capture_rows(connection, &history, keys, RowAge::New, Fill::Append)?;
        self.propagate(connection, &history, &dependents, None)
    }

    /// Marks the views that read `table` as stale, and returns the steps that need its delta.
    fn dependents(&mut self, table: &str) -> Vec<StepId> {
        self.invalidate_readers(table);
        let views = (0..self.list.len()).filter(|view| self.list[*view].is_incremental_over(table));
        views
            .flat_map(|view| self.readers_in(view, table))
            .collect()
    }

    /// Returns the steps of one view that read a table, a view or a step.
    fn readers_in(&self, view: usize, name: &str) -> Vec<StepId> {
        let steps = self.list[view].steps.iter().enumerate();
        steps
            .filter(|(_, step)| step.plan.reads(name))
            .map(|(step, _)| StepId { view, step })
            .collect()
    }

    /// Returns true if the delta of a step is needed, by a later step or by another view.
    fn is_read(&self, StepId { view, step }: StepId) -> bool {
        step + 1 < self.list[view].steps.len() || self.has_dependents(&self.list[view].name)
    }

    /// Returns what the readers of a step need to know of its change.
    fn demand(&self, id: StepId) -> Demand {
        if !self.is_read(id) {
            return Demand::Nothing;
        }
        let steps = &self.list[id.view].steps;
        let name = &steps[id.step].name;
        let later = &steps[id.step + 1..];
        // Other views, LEFT JOINs and self-joins combine the delta with the unchanged rows, and so
        // need all old and new rows of each changed key. For other readers, the rows that differ
        // are enough.
        if later.is_empty() || later.iter().any(|step| step.plan.reads_around_delta(name)) {
            Demand::Keys
        } else {
            Demand::Difference
        }
    }

    /// Applies a delta by the fast path where possible. Returns the other affected steps.
    fn apply_small_delta(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
        delta: &Sql,
    ) -> Result<Vec<StepId>> {
        let Connection {
            session, target, ..
        } = connection;
        let mut remaining = Vec::new();
        for id in self.dependents(&table.name) {
            let name = self.list[id.view].name.clone();
            let is_read = self.is_read(id);
            let step = &mut self.list[id.view].steps[id.step];
            if !is_affected(&step.plan, table, changes) {
                continue;
            }
            // The fast path writes at once and yields no delta. It suits only a few rows, and a
            // step that has no pending changes and no readers.
            if changes.changes.len() > MAX_CHANGED || step.has_changes || is_read {
                remaining.push(id);
                continue;
            }

            self.running = Some(name.clone());
            // This names the view as the session's current work.
            let _announced = session.announce(&name);
            // During a backfill, the plan covers only the rows that have been filled in.
            let plan = &step.backfilled_plan();
            let statements = Statements {
                target,
                name: &step.name,
                plan,
            };
            // The step has no readers, so nothing of its change has to be captured for them.
            let rows = ViewTable::new(session, statements, Demand::Nothing);
            let table_delta = TableDelta {
                target,
                table,
                delta,
            };
            let is_applied = rows.apply_small_delta(&table_delta, step.index.exists)?;
            step.bloat.dead += rows.dead_rows.get();
            self.running = None;

            if is_applied {
                step.incremental_updates += 1;
                // The views that read this one and are recomputed at an interval are now stale.
                self.invalidate_readers(&name);
            } else {
                remaining.push(id);
            }
        }
        Ok(remaining)
    }

    /// Propagates `DELTA` of a table, a view or a step to the pending deltas of the given steps,
    /// or marks them to be recomputed. Only a mirrored table has `changes`.
    fn propagate(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        steps: &[StepId],
        changes: Option<&NetTable>,
    ) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        // The delta of a view or a step has no known size.
        let max_removed = changes.map_or(u64::MAX, |changes| changes.deleted() as u64);
        // An update is irrelevant to a step if it changes only columns that the step does not read.
        let is_mixed = changes.is_some_and(|changes| may_have_irrelevant_updates(table, changes));
        for &id in steps {
            let is_read = self.is_read(id);
            let View { name, steps, .. } = &mut self.list[id.view];
            let step = &mut steps[id.step];
            // `running` names the view to blame, and stays set if a statement fails.
            let interrupted = self.running.replace(name.clone());
            let _announced = session.announce(name);
            let all = TableDelta {
                target,
                table,
                delta: DELTA,
            };

            // Filter out irrelevant updates only if one changed row can cause work on many rows.
            // Otherwise, the filter would not pay.
            let relevant =
                (is_mixed && step.plan.cost > Cost::Change).then(|| all.relevant_to(&step.plan));
            let changed = TableDelta {
                delta: relevant.as_ref().unwrap_or(DELTA),
                ..all
            };

            // A step that is still being backfilled always applies the delta. So does a keyed one,
            // for which that is a recomputation of the changed keys.
            if !step.is_stale && step.backfill.is_none() && step.plan.row_key.is_none() {
                step.is_stale = self.costs.prefers_recomputing(
                    connection,
                    &step.plan,
                    is_read,
                    &changed,
                    max_removed,
                )?;
            }
            if !step.is_stale {
                let rows = Statements {
                    target,
                    name: &step.name,
                    plan: &step.backfilled_plan(),
                };
                let pending = pending_delta(id.view, id.step);
                let fill = if step.has_changes {
                    Fill::Append
                } else {
                    Fill::Create
                };
                for statement in rows.propagate(&changed, &pending, fill) {
                    session.run(&statement)?;
                }
            }
            step.has_changes = true;
            // A new row on the right of a LEFT JOIN removes a row that was unmatched.
            step.has_removed |= max_removed > 0 || step.plan.is_optional(&table.name);
            self.running = interrupted;
        }
        Ok(())
    }

    /// Applies the pending deltas of a view's steps in order, and propagates the result of each.
    pub(super) fn update(&mut self, sink: &mut Sink, view: usize) -> Result<()> {
        for index in 0..self.list[view].steps.len() {
            if !self.list[view].steps[index].has_changes {
                continue;
            }
            let _announced = sink.connection().session.announce(&self.list[view].name);
            let id = StepId { view, step: index };
            let is_read = self.is_read(id);
            let demand = self.demand(id);
            let View {
                name,
                plan: Some(plan),
                steps,
                ..
            } = &mut self.list[view]
            else {
                continue;
            };
            let can_replace =
                self.costs
                    .can_replace(sink.connection(), &steps[index].plan, is_read)?;
            let pending = pending_delta(view, index);
            let has_changed = steps[index].update(sink, &pending, demand, can_replace)?;
            if !has_changed {
                continue;
            }

            // The delta of an inner step goes to later steps, and that of the last to other views.
            let (table, readers) = if index + 1 < steps.len() {
                let table = steps[index].plan.as_table(&steps[index].name);
                let readers = self.readers_in(view, &table.name);
                (table, readers)
            } else {
                let table = plan.as_table(name);
                // This turns the step's delta into the view's, and returns false if it is empty.
                if is_read && !project_delta(sink.connection(), name, plan)? {
                    continue;
                }
                let readers = self.dependents(&table.name);
                (table, readers)
            };
            self.propagate(sink.connection(), &table, &readers, None)?;
        }
        Ok(())
    }
}

fn is_update((_, net): &(Vec<Value>, Net)) -> bool {
    matches!(net, Net::Replace(_) | Net::Patch(_))
}

/// Returns false if the changes are known to be updates of columns that the step does not read.
fn is_affected(plan: &StepPlan, table: &MirrorTable, changes: &NetTable) -> bool {
    let is_same = |index: &usize| {
        changes.unchanged.contains(index) || (table.key_is_rowid && table.in_key(*index))
    };
    let mut updated = (0..table.columns.len()).filter(|index| !is_same(index));
    // Only updates can be ruled out, and not in a mapped table, whose columns are not the source's.
    plan.reads(&table.name)
        && (table.projection.is_some()
            || !changes.changes.iter().all(is_update)
            || updated.any(|index| plan.reads_column(&table.name, &table.columns[index].name)))
}

/// Returns true if the changes may have irrelevant updates although [`is_affected`] is true.
fn may_have_irrelevant_updates(table: &MirrorTable, changes: &NetTable) -> bool {
    changes.changes.iter().any(is_update)
        && (changes.changes.len() > 1 || changes.unchanged.is_empty() || table.projection.is_some())
}

/// Turns `DELTA` of a view's last step into that of the view. Returns false if it is empty.
fn project_delta(connection: &Connection, name: &str, plan: &ViewPlan) -> Result<bool> {
    let Connection {
        session, target, ..
    } = connection;
    let Some(Graph { projection, .. }) = plan.projected_graph() else {
        return Ok(true);
    };
    session.run(&plan.project_delta(projection))?;
    let mut affected = None;
    // If the view does not show the step's key, all of its columns serve as the key.
    if projection.key.is_none() {
        let types = plan
            .definition
            .columns
            .iter()
            .map(|column| column.data_type.clone())
            .collect();
        affected = AffectedKeys::find(&**session, PROJECTED, types)?;
        if affected.is_none() {
            return Ok(false);
        }
    }
    session.run(&plan.complete_delta(&target.table(name), affected.as_ref()))?;
    Ok(true)
}

/// Puts the current rows with the given keys into `DELTA`.
fn capture_rows(
    connection: &Connection,
    table: &MirrorTable,
    keys: &[&[Value]],
    age: RowAge,
    fill: Fill,
) -> Result<()> {
    let Connection {
        session, target, ..
    } = connection;
    upsert::of_keys(session, target, table, keys, |rows| {
        let selected = sql!("(SELECT t.* FROM {rows})");
        session.run(&append_delta(&selected, age, fill))?;
        Ok(())
    })
}
