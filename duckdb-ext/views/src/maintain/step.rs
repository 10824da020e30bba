//! The state of one step of a view.

use std::sync::Arc;

use super::backfill::Backfill;
use super::index::Index;
use super::table::ViewTable;
use crate::plan::statements::Statements;
use crate::plan::step_plan::StepPlan;
use maniac_model::error::Result;
use maniac_model::sql::Sql;
use maniac_sink::{Connection, RowWriter};

/// A stored relation that is maintained by one plan. A simple view is its own only step.
#[derive(Clone, Debug)]
pub struct Step {
    pub name: String,
    pub plan: Arc<StepPlan>,
    /// True if the current transaction has a pending delta for this step.
    pub has_changes: bool,
    /// True if the pending delta may remove rows.
    pub has_removed: bool,
    /// The progress of the backfill, while it is incomplete.
    pub backfill: Option<Backfill>,
    pub index: Index,
}

impl Step {
    pub fn new(name: &str, plan: &Arc<StepPlan>) -> Step {
        let (name, plan) = (name.to_string(), plan.clone());
        Step { name, plan, has_changes: false, has_removed: false, backfill: None, index: Index::default() }
    }

    /// Returns the plan, restricted to the slices that have been backfilled.
    pub fn backfilled_plan(&self) -> Arc<StepPlan> {
        self.backfill.as_ref().map_or_else(|| self.plan.clone(), |slices| Arc::new(slices.completed_plan(&self.plan)))
    }

    /// Creates the backing table, and fills it from `rows` or else from the step's inputs.
    pub fn create(&self, writer: &mut dyn RowWriter, rows: Option<&Sql>) -> Result<()> {
        let mut plan = self.backfilled_plan();
        if let Some(rows) = rows {
            Arc::make_mut(&mut plan).query = rows.clone();
        }
        writer.choose_view_storage(plan.has_floats())?;
        let Connection { session, target, .. } = writer.connection();
        let statements = Statements { target, name: &self.name, plan: &plan }.creation();
        statements.iter().try_for_each(|statement| session.run(statement).map(drop))?;
        writer.choose_view_storage(false)
    }

    /// Applies the pending delta in `changes`. Returns false if the rows are known to be unchanged.
    /// With `has_dependents`, leaves the step's own delta in `DELTA`.
    pub fn update(&mut self, writer: &mut dyn RowWriter, changes: &Sql, has_dependents: bool) -> Result<bool> {
        if !self.has_changes {
            return Ok(false);
        }
        let plan = &self.backfilled_plan();
        writer.choose_view_storage(plan.has_floats())?;
        let Connection { session, target, .. } = writer.connection();
        let rows = ViewTable { session, statements: Statements { target, name: &self.name, plan } };
        let changed = rows.update(changes, self.has_removed, has_dependents, self.index.exists)?;
        writer.choose_view_storage(false)?;
        (self.has_changes, self.has_removed) = (false, false);
        Ok(changed)
    }
}
