//! The state of one materialized view: its query, its plan and its steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::backfill::Backfill;
use super::catalog::{StoredStep, StoredView};
use super::freshness::{Freshness, OverdueRefresh};
use super::step::StepState;
use crate::plan::step_plan::Class;
use crate::view_plan::{Mode, ViewPlan};
use maniac_base::{Backoff, Version};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Step;
use maniac_model::sql::{Name, Sql, ident, sql};
use maniac_sink::reuse::is_reusable;
use maniac_sink::{Connection, OldRows, Operation, Sink, Target};

/// Stands for the backing table of a view whose name belongs to an error view. No table has it.
pub(crate) const NO_TABLE: &str = "_maniac_no_table";

/// The refresh interval of a plain view, which stores no rows.
pub const ALWAYS: Duration = Duration::ZERO;
/// The name prefix of a *shadow*: the replacement that is built in the background while a table or
/// view evolves.
pub const SHADOW: &str = "_maniac_shadow_";
/// The name prefix of the old version that a shadow has replaced, if that is retained after the
/// evolution.
pub const OLD: &str = "_maniac_old_";

/// A request to create or replace a materialized view.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ViewRequest<'a> {
    /// The name in the mirror's schema.
    pub name: &'a str,
    /// The query as the user wrote it.
    pub sql: &'a str,
    /// The refresh interval, used if the query cannot be maintained incrementally.
    pub refresh: Option<Duration>,
    /// True if the view must never be computed in a transaction of the mirror.
    pub is_deferred: bool,
    /// The partition keys. With any, the view is a table of the lake.
    pub partition_by: &'a [String],
}

impl ViewRequest<'_> {
    pub(super) fn mode(&self) -> Mode {
        match self.refresh {
            Some(ALWAYS) => Mode::Query,
            _ if self.is_deferred => Mode::Deferred,
            Some(_) => Mode::MayRefresh,
            None => Mode::Incremental,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ViewState {
    /// The view is being maintained.
    Live,
    /// The view must be *rebuilt*: computed again from its query, in the mirror's transaction.
    NeedsRebuild,
    /// The view has failed for this reason, and its table must still be dropped.
    Failed(String),
    /// The view is not maintained, for this reason. It has no table, and a query of it fails.
    Stopped(String),
}

#[derive(Clone, Debug)]
pub(crate) struct View {
    pub name: Name,
    pub sql: String,
    /// The table that stores the rows. Empty if the view has not been built.
    pub backing_table: Name,
    /// The hidden steps that may exist in the mirror's schema.
    pub stored_steps: Vec<StoredStep>,
    pub plan: Option<Arc<ViewPlan>>,
    /// The steps of `plan` that have been created. Only a shadow may lack some.
    pub steps: Vec<StepState>,
    pub state: ViewState,
    /// True if the pending rebuild replaces an incremental update that has failed.
    pub has_failed_update: bool,
    /// The refresh interval, used if the query cannot be maintained incrementally.
    pub refresh: Option<Duration>,
    pub is_deferred: bool,
    pub partition_by: Vec<String>,
    pub freshness: Freshness,
    /// The start of the last completed computation in this process.
    pub computed_at: Option<Instant>,
    pub overdue: Option<OverdueRefresh>,
    /// The error of the last refresh, if that has failed.
    pub refresh_error: Option<String>,
    /// Schedules the next attempt to compute a view that has stopped.
    pub restart: Backoff,
}

/// Says whether a view that is computed again keeps the table that has its name.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum OwnTable {
    New,
    Reused,
}

impl View {
    pub(crate) fn new(name: &str) -> View {
        View {
            name: name.into(),
            sql: String::new(),
            backing_table: Name::default(),
            stored_steps: Vec::new(),
            plan: None,
            steps: Vec::new(),
            state: ViewState::NeedsRebuild,
            has_failed_update: false,
            refresh: None,
            is_deferred: false,
            partition_by: Vec::new(),
            freshness: Freshness::fresh(None, Duration::ZERO),
            computed_at: None,
            overdue: None,
            refresh_error: None,
            restart: Backoff::default(),
        }
    }

    pub(crate) fn stored(&self) -> StoredView {
        StoredView {
            name: self.name.to_string(),
            sql: self.sql.clone(),
            backing_table: self.backing_table.to_string(),
            refresh: self.refresh.map(|refresh| refresh.as_secs()),
            stopped: match &self.state {
                ViewState::Stopped(reason) => Some(reason.clone()),
                _ => None,
            },
            is_deferred: self.is_deferred,
            partition_by: self.partition_by.clone(),
            version: self.freshness.version,
            steps: self.stored_steps.clone(),
        }
    }

    /// Restores a stored view. Shadows and views without a table must be rebuilt.
    pub(crate) fn from_stored(stored: StoredView) -> View {
        let state = match stored.stopped {
            Some(reason) => ViewState::Stopped(reason),
            None if stored.backing_table == NO_TABLE => ViewState::NeedsRebuild,
            None if stored.backing_table.is_empty() || stored.name.starts_with(SHADOW) => {
                ViewState::NeedsRebuild
            }
            None => ViewState::Live,
        };
        let refresh = stored.refresh.map(Duration::from_secs);
        // A refreshed view that already has rows waits for one interval, or until the mirror has
        // first caught up with its source. An earlier refresh would only compute old rows again.
        let delay = match refresh {
            Some(interval) if stored.version.is_some() => interval,
            _ => Duration::ZERO,
        };
        View {
            sql: stored.sql,
            backing_table: stored.backing_table.into(),
            stored_steps: stored.steps,
            state,
            refresh,
            is_deferred: stored.is_deferred,
            partition_by: stored.partition_by,
            // The inputs may have changed since the last refresh, so the rows count as stale.
            freshness: Freshness::stale(stored.version, delay),
            ..View::new(&stored.name)
        }
    }

    pub(crate) fn request(&self) -> ViewRequest<'_> {
        ViewRequest {
            name: &self.name,
            sql: &self.sql,
            refresh: self.refresh,
            is_deferred: self.is_deferred,
            partition_by: &self.partition_by,
        }
    }

    pub(crate) fn is_shadow_or_old(&self) -> bool {
        is_shadow_or_old(&self.name)
    }

    /// Returns false for a plain view, whose query runs when it is read.
    pub(crate) fn stores_rows(&self) -> bool {
        self.refresh != Some(ALWAYS)
            && self
                .plan
                .as_ref()
                .is_none_or(|plan| plan.definition.class != Class::Query)
    }

    /// Returns true if the rows depend on the time at which they are read.
    pub(crate) fn reads_clock(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.reads_clock)
    }

    pub(crate) fn is_named(&self, name: &str) -> bool {
        self.name == name
    }

    pub(crate) fn reads(&self, table: &str) -> bool {
        self.plan
            .as_ref()
            .is_some_and(|plan| plan.definition.reads(table))
    }

    /// Returns true if changes of `table` are applied to this view incrementally.
    pub(crate) fn is_incremental_over(&self, table: &str) -> bool {
        // A table that only the readers of the view scan needs no delta.
        let graph = self.plan.as_ref().and_then(|plan| plan.graph.as_ref());
        let is_stored =
            graph.is_none_or(|graph| graph.steps.iter().any(|step| step.plan.reads(table)));
        self.state == ViewState::Live && self.reads(table) && is_stored && !self.is_whole()
    }

    /// Notes that rows which the view reads have changed.
    pub(crate) fn invalidate(&mut self) {
        self.freshness.is_stale = true;
        if matches!(self.state, ViewState::Stopped(_)) {
            // The new rows may no longer cause the failure.
            self.restart.schedule();
        }
    }

    /// Returns true if the view is recomputed as a whole, by refreshes.
    pub(crate) fn is_whole(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.is_whole())
    }

    /// Returns true for a refreshed view whose result can change without a change of the mirror.
    pub(crate) fn is_volatile(&self) -> bool {
        self.plan
            .as_ref()
            .is_some_and(|plan| plan.is_whole() && plan.is_volatile)
    }

    /// Returns true if a retry may succeed. A file that a volatile query reads may be missing for
    /// good, so such a view is retried only after an interrupt.
    pub(crate) fn may_retry(&self, error: &Error) -> bool {
        if self.is_volatile() {
            error.is_interrupt()
        } else {
            error.is_transient()
        }
    }

    /// Returns true for a deferred view whose present query has not run yet.
    pub(crate) fn is_awaiting_rows(&self) -> bool {
        self.is_deferred && self.state == ViewState::Live && self.freshness.version.is_none()
    }

    /// Returns true if all steps exist and have all their rows.
    pub(crate) fn is_complete(&self) -> bool {
        self.plan
            .as_ref()
            .is_some_and(|plan| plan.steps(&self.name).len() == self.steps.len())
            && self.steps.iter().all(|step| step.backfill.is_none())
    }

    /// Returns the time until the next rebuild, if one is scheduled.
    pub(crate) fn time_to_rebuild(&self) -> Option<Duration> {
        match self.state {
            ViewState::Live => None,
            ViewState::Stopped(_) => self.restart.remaining(),
            ViewState::NeedsRebuild | ViewState::Failed(_) => Some(Duration::ZERO),
        }
    }

    /// Replaces the plan. The view must be rebuilt unless its tables are those of the new plan.
    pub(crate) fn set_plan(&mut self, plan: ViewPlan, target: &Target) {
        // A view that was just read from the catalog has no earlier plan, so only its tables
        // decide.
        let is_same = self.plan.as_deref().is_none_or(|before| *before == plan)
            && (self.is_awaiting_rows() || self.has_tables_of(&plan, target));
        match self.state {
            // A view that has just failed would fail again, unless all it lacked was a plan.
            ViewState::Failed(_) if self.plan.is_some() => {}
            // Such a view has its tables, and needs only the state of its steps.
            ViewState::Live if is_same && self.steps.is_empty() => {
                self.steps = plan
                    .steps(&self.name)
                    .into_iter()
                    .map(|(name, plan)| StepState::new(name, plan))
                    .collect();
            }
            ViewState::Live if is_same => {}
            _ => self.state = ViewState::NeedsRebuild,
        }
        self.plan = Some(Arc::new(plan));
    }

    /// Returns true if the stored tables are those that `plan` would create.
    fn has_tables_of(&self, plan: &ViewPlan, target: &Target) -> bool {
        let was_refreshed = self.freshness.version.is_some();
        self.backing_table == plan.backing_table(&self.name, target)
            && self.stored_steps == stored_steps(plan, target)
            && was_refreshed == (plan.definition.class == Class::Whole)
    }

    /// Returns false if a user has dropped or replaced the view or its backing table.
    pub(crate) fn is_intact(&self, sink: &Sink) -> bool {
        let connection = sink.connection();
        let Connection {
            session, target, ..
        } = connection;
        // If the rows are in another table, the view's own name must still be a SQL view.
        self.tables().iter().all(|table| sink.has_table(table))
            && (self.backing_table == self.name || !connection.has_table(&self.name))
            && session
                .bind(&sql!("FROM {}", target.table(&self.name)))
                .is_ok()
    }

    /// Drops the tables and the SQL views that belong to this view.
    pub(crate) fn drop(&mut self, sink: &mut Sink) -> Result<()> {
        self.drop_tables(sink, OwnTable::New)
    }

    /// Drops the view's tables, and gives its name to a view that fails with the reason.
    pub(crate) fn replace_with_error(&mut self, sink: &mut Sink, reason: &str) -> Result<()> {
        // A view that does not exist or bind has no columns that a reader could know.
        // A merged one is described by its hot table, because an error of the lake would abort the
        // transaction.
        let parts = sink
            .as_hot_tier()
            .and_then(|tier| tier.native_parts(&self.name));
        let table = parts.map_or(self.name.clone(), |[hot, _]| hot);
        let described = sink.target().describe(sink.session(), &table);
        let columns = described.unwrap_or_default();
        self.drop(sink)?;
        let connection = sink.connection();
        // A user's table or view may have taken the name, and an evolution's view has no readers.
        let query = sql!("FROM {}", connection.target.table(&self.name));
        if connection.session.bind(&query).is_ok() || self.is_shadow_or_old() {
            return Ok(());
        }
        // DuckDB's reason may have a value of a row, and anyone may read a lake's views.
        let reason = if connection.target.is_lake() {
            "maniac_views() has the reason"
        } else {
            reason
        };
        let message = format!(
            "maniac: the view {} has stopped: {reason}. Correct the rows that it reads, or its query \
             with maniac_view or in the configuration",
            self.name
        );
        connection.create_error_view(&self.name, &columns, &message)?;
        self.backing_table = NO_TABLE.into();
        Ok(())
    }

    /// With `OwnTable::Reused`, keeps the table that has the view's name.
    fn drop_tables(&mut self, sink: &mut Sink, own_table: OwnTable) -> Result<()> {
        self.steps.clear();
        if self.backing_table.is_empty() {
            return Ok(());
        }
        let steps = self
            .stored_steps
            .iter()
            .rev()
            .map(|step| (&step.name, &step.table));
        for (name, table) in steps.chain([(&self.name, &self.backing_table)]) {
            let is_kept = own_table == OwnTable::Reused && *table == self.name;
            if !is_kept && sink.has_table(table) {
                sink.execute(Operation::Drop(table, OldRows::Valid))?;
            }
            let connection = sink.connection();
            let Connection {
                session, target, ..
            } = connection;
            // If a user has replaced the view with a table, that table stays. DROP VIEW would fail.
            if table != name && !connection.has_table(name) {
                session.run(&sql!("DROP VIEW IF EXISTS {}", target.table(name)))?;
            }
        }
        self.backing_table = Name::default();
        self.stored_steps.clear();
        Ok(())
    }

    /// Recomputes the view from its inputs, which show `version`. A deferred view keeps its old
    /// rows until its next refresh.
    pub(crate) fn rebuild(&mut self, sink: &mut Sink, version: Version) -> Result<()> {
        if self.is_deferred {
            self.steps.clear();
            self.state = ViewState::Live;
            // Stale rows without a version make a refresh due at once.
            self.freshness = Freshness::stale(None, Duration::ZERO);
            return Ok(());
        }
        self.computed_at = Some(Instant::now());
        self.create(sink, None)?;
        let is_refreshed = self.is_whole() && self.stores_rows();
        let delay = self.refresh.unwrap_or_default();
        self.freshness = Freshness {
            is_stale: self.is_volatile(),
            ..Freshness::fresh(is_refreshed.then_some(version), delay)
        };
        Ok(())
    }

    /// Replaces the view's tables. `rows` is a query for the result, if that is already known.
    pub(crate) fn create(&mut self, sink: &mut Sink, rows: Option<&Sql>) -> Result<()> {
        let own_table = self.own_table(sink.connection())?;
        self.drop_tables(sink, own_table)?;
        let Some(plan) = &self.plan else {
            return Ok(());
        };
        let target = &sink.connection().target;
        self.backing_table = plan.backing_table(&self.name, target);
        self.stored_steps = stored_steps(plan, target);
        self.create_steps(sink, rows, own_table)?;
        self.state = ViewState::Live;
        self.restart = Backoff::default();
        Ok(())
    }

    /// Decides whether to reuse the table that has the view's name. A lake keeps a table that
    /// readers know by that name, so that its change feed continues.
    fn own_table(&self, connection: &Connection) -> Result<OwnTable> {
        let next_table = self
            .plan
            .as_ref()
            .map(|plan| plan.backing_table(&self.name, &connection.target));
        let stays_a_table = self.backing_table == self.name
            && next_table.as_ref() == Some(&self.name)
            && self.stores_rows();
        if stays_a_table && is_reusable(connection, &self.name)? {
            Ok(OwnTable::Reused)
        } else {
            Ok(OwnTable::New)
        }
    }

    /// Creates the missing steps. In a shadow, it returns after one that has to be backfilled.
    pub(crate) fn create_steps(
        &mut self,
        sink: &mut Sink,
        rows: Option<&Sql>,
        own_table: OwnTable,
    ) -> Result<()> {
        let Some(plan) = &self.plan else {
            return Ok(());
        };
        let planned = plan.steps(&self.name);
        for (name, plan) in &planned[self.steps.len()..] {
            // A step that is always recomputed in full, or stores nothing, cannot be filled in
            // slices.
            let is_sliced =
                self.name.starts_with(SHADOW) && !matches!(plan.class, Class::Whole | Class::Query);
            let step = StepState {
                backfill: is_sliced.then(Backfill::default),
                ..StepState::new(name, plan)
            };
            if own_table == OwnTable::Reused && *name == self.name {
                step.refill(sink.connection(), rows)?;
            } else {
                step.create(sink, rows)?;
            }
            self.steps.push(step);
            if is_sliced {
                break;
            }
        }

        // Once all steps exist, a SQL view presents the last one under the view's name.
        let Connection {
            session, target, ..
        } = sink.connection();
        if plan.projected_graph().is_some() && self.steps.len() == planned.len() {
            session.run(&sql!(
                "CREATE VIEW {} AS {}",
                target.table(&self.name),
                plan.output(&self.name, target).unwrap_or_default()
            ))?;
        }
        Ok(())
    }

    /// Renames a live view. Hidden steps keep their names.
    pub(crate) fn rename(&mut self, sink: &mut Sink, name: &str) -> Result<()> {
        let Some(plan) = &self.plan else {
            return Ok(());
        };
        let is_merged = sink.is_merged(&self.name);
        if is_merged {
            sink.execute(Operation::Alter(&Step::RenameTable {
                from: self.name.clone(),
                to: name.into(),
            }))?;
        }
        let Connection {
            session, target, ..
        } = sink.connection();
        let backing_table = plan.backing_table(name, target);
        let stores_rows = self.stores_rows();

        // Without a projection, the last step has the view's name, and is renamed with it.
        if plan.projected_graph().is_none()
            && let Some(step) = self.steps.last_mut()
        {
            step.name = name.into();
            if stores_rows && !is_merged {
                // DuckDB cannot rename a table that has an index.
                step.index.remove(sink.connection(), &self.backing_table)?;
                session.run(&sql!(
                    "ALTER TABLE {} RENAME TO {}",
                    target.table(&self.backing_table),
                    ident(&backing_table)
                ))?;
            }
        }
        if let Some(output) = plan.output(name, target) {
            session.run(&sql!("DROP VIEW {}", target.table(&self.name)))?;
            session.run(&sql!("CREATE VIEW {} AS {output}", target.table(name)))?;
        }
        self.name = name.into();
        self.backing_table = backing_table;
        Ok(())
    }

    /// Returns the names of all tables that store the view's rows or those of its steps.
    pub(crate) fn tables(&self) -> Vec<Name> {
        if self.stored_steps.is_empty() {
            let has_table = !self.backing_table.is_empty() && self.backing_table != NO_TABLE;
            if self.stores_rows() && has_table {
                return vec![self.backing_table.clone()];
            }
            return Vec::new();
        }

        let mut tables: Vec<Name> = self
            .stored_steps
            .iter()
            .map(|step| step.table.clone())
            .collect();
        // A partitioned view also stores its result under its own name.
        if self.backing_table == self.name {
            tables.push(self.backing_table.clone());
        }
        // A shadow creates its steps one at a time, so leave out the tables that it still lacks.
        if !self.steps.is_empty() {
            tables.truncate(self.steps.len());
        }
        tables
    }

    /// Returns the names of the hidden steps, the planned ones before the stored ones.
    pub(crate) fn step_names(&self) -> impl Iterator<Item = &str> {
        let planned = self
            .plan
            .iter()
            .flat_map(|plan| &plan.graph)
            .flat_map(|graph| &graph.steps);
        planned
            .map(|step| step.name.as_str())
            .chain(self.stored_steps.iter().map(|step| step.name.as_str()))
    }
}

pub(crate) fn is_shadow_or_old(name: &str) -> bool {
    name.starts_with(SHADOW) || name.starts_with(OLD)
}

fn stored_steps(plan: &ViewPlan, target: &Target) -> Vec<StoredStep> {
    let steps = plan.graph.iter().flat_map(|graph| &graph.steps);
    steps
        .map(|step| StoredStep {
            name: step.name.clone(),
            table: step.plan.backing_table(&step.name, target),
            query: step.query.clone(),
        })
        .collect()
}
