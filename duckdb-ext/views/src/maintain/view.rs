//! The state of one materialized view: its query, its plan and its backing table.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::backfill::Backfill;
use super::catalog::StoredView;
use super::index::Index;
use super::table::ViewTable;
use crate::plan::statements::Statements;
use crate::plan::view_plan::{Plan, Shape};
use maniac_host::columns;
use maniac_model::backoff::Backoff;
use maniac_model::error::Result;
use maniac_model::sql::{Sql, ident, sql};
use maniac_sink::{Connection, RowWriter};

/// The refresh interval of a plain view, which stores no rows.
pub const ALWAYS: Duration = Duration::ZERO;
/// The name prefix of the replacement that is built while a table or view evolves.
pub const SHADOW: &str = "_maniac_shadow_";
/// The name prefix of the old version that is retained after an evolution.
pub const OLD: &str = "_maniac_old_";

/// A request to create or replace a materialized view.
#[derive(Clone, Copy, Debug)]
pub struct ViewRequest<'a> {
    /// The name in the mirror's schema.
    pub name: &'a str,
    /// The query as the user wrote it.
    pub sql: &'a str,
    /// The refresh interval, used if the query cannot be maintained incrementally.
    pub refresh: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum ViewState {
    /// The view is being maintained.
    Live,
    /// The view must be recomputed from its query.
    NeedsRebuild,
    /// The view has failed for this reason, and its table must still be dropped.
    Failed(String),
    /// The view has no table and is not maintained, for this reason.
    Stopped(String),
}

#[derive(Clone, Debug)]
pub struct View {
    pub name: String,
    pub sql: String,
    /// The table that stores the rows. Empty if the view has not been built.
    pub backing_table: String,
    pub plan: Option<Arc<Plan>>,
    pub state: ViewState,
    /// True if the current transaction has a pending delta for this view.
    pub has_changes: bool,
    /// True if the pending delta may remove rows.
    pub has_removed: bool,
    /// The refresh interval, used if the query cannot be maintained incrementally.
    pub refresh: Option<Duration>,
    /// The time of the last rebuild.
    refreshed: Instant,
    /// True if an input may have changed since the last rebuild.
    pub is_stale: bool,
    /// The progress of the backfill, while it is incomplete.
    pub backfill: Option<Backfill>,
    pub index: Index,
    /// Schedules the next attempt to compute a view that has stopped.
    pub restart: Backoff,
}

impl View {
    pub fn new(name: &str) -> View {
        View {
            name: name.to_string(),
            sql: String::new(),
            backing_table: String::new(),
            plan: None,
            state: ViewState::NeedsRebuild,
            has_changes: false,
            has_removed: false,
            refresh: None,
            refreshed: Instant::now(),
            is_stale: false,
            backfill: None,
            index: Index::default(),
            restart: Backoff::default(),
        }
    }

    pub fn stored(&self) -> StoredView {
        StoredView {
            name: self.name.clone(),
            sql: self.sql.clone(),
            backing_table: self.backing_table.clone(),
            refresh: self.refresh.map(|refresh| refresh.as_secs()),
            stopped: match &self.state {
                ViewState::Stopped(reason) => Some(reason.clone()),
                _ => None,
            },
        }
    }

    /// Restores a stored view. Shadows and views without a table must be rebuilt.
    pub fn from_stored(stored: StoredView) -> View {
        let made = if stored.backing_table.is_empty() || stored.name.starts_with(SHADOW) {
            ViewState::NeedsRebuild
        } else {
            ViewState::Live
        };
        View {
            sql: stored.sql,
            backing_table: stored.backing_table,
            state: stored.stopped.map_or(made, ViewState::Stopped),
            refresh: stored.refresh.map(Duration::from_secs),
            is_stale: true,
            ..View::new(&stored.name)
        }
    }

    pub fn request(&self) -> ViewRequest<'_> {
        ViewRequest { name: &self.name, sql: &self.sql, refresh: self.refresh }
    }

    pub fn is_shadow_or_old(&self) -> bool {
        self.name.starts_with(SHADOW) || self.name.starts_with(OLD)
    }

    pub fn stores_rows(&self) -> bool {
        self.refresh != Some(ALWAYS)
    }

    /// Returns the plan, restricted to the slices that have been backfilled.
    pub fn backfilled_plan(&self) -> Option<Arc<Plan>> {
        let plan = self.plan.as_ref()?;
        Some(self.backfill.as_ref().map_or_else(|| plan.clone(), |slices| Arc::new(slices.completed_plan(plan))))
    }

    pub fn is_named(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name)
    }

    pub fn reads(&self, table: &str) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.reads(table))
    }

    /// Returns true if changes of `table` are applied to this view incrementally.
    pub fn is_incremental_over(&self, table: &str) -> bool {
        self.state == ViewState::Live && self.reads(table) && !self.is_whole()
    }

    /// Notes that rows which the view reads have changed.
    pub fn invalidate(&mut self) {
        self.is_stale = true;
        if matches!(self.state, ViewState::Stopped(_)) {
            self.restart.schedule();
        }
    }

    pub fn is_whole(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.shape == Shape::Whole)
    }

    /// Returns the time until the next rebuild, if one is scheduled.
    pub fn time_to_rebuild(&self) -> Option<Duration> {
        match self.state {
            ViewState::Live if self.is_whole() && self.is_stale && self.stores_rows() => {
                self.refresh.map(|refresh| refresh.saturating_sub(self.refreshed.elapsed()))
            }
            ViewState::Live => None,
            ViewState::Stopped(_) => self.restart.remaining(),
            ViewState::NeedsRebuild | ViewState::Failed(_) => Some(Duration::ZERO),
        }
    }

    /// Returns false if a user has dropped or replaced the view or its backing table.
    pub fn is_intact(&self, connection: &Connection) -> bool {
        let Connection { session, target, .. } = connection;
        (!self.stores_rows() || is_table(connection, &self.backing_table))
            && (self.backing_table == self.name || !is_table(connection, &self.name))
            && session.bind(&sql!("FROM {}", target.table(&self.name))).is_ok()
    }

    pub fn drop(&mut self, writer: &mut dyn RowWriter) -> Result<()> {
        if self.backing_table.is_empty() {
            return Ok(());
        }
        writer.pin_schema();
        if is_table(writer.connection(), &self.backing_table) {
            writer.drop_table(&self.backing_table, true)?;
        }
        let connection @ Connection { session, target, .. } = writer.connection();
        // If a user has replaced the view with a table, that table stays. DROP VIEW would fail.
        if self.backing_table != self.name && !is_table(connection, &self.name) {
            session.run(&sql!("DROP VIEW IF EXISTS {}", target.table(&self.name)))?;
        }

        writer.pin_schema();
        (self.backing_table, self.index) = Default::default();
        Ok(())
    }

    pub fn rebuild(&mut self, writer: &mut dyn RowWriter) -> Result<()> {
        self.drop(writer)?;
        self.backfill = (self.name.starts_with(SHADOW) && !self.is_whole()).then(Backfill::default);
        let Some(plan) = self.backfilled_plan() else { return Ok(()) };
        writer.choose_view_storage(plan.has_floats())?;
        let Connection { session, target, .. } = writer.connection();
        let rows = Statements { target, name: &self.name, plan: &plan };
        rows.creation().iter().try_for_each(|statement| session.run(statement).map(drop))?;
        writer.choose_view_storage(false)?;
        let target = &writer.connection().target;
        self.backing_table = plan.backing_table(&self.name, target);
        self.state = ViewState::Live;
        (self.has_changes, self.has_removed) = (false, false);
        (self.refreshed, self.is_stale, self.restart) = (Instant::now(), false, Backoff::default());
        writer.pin_schema();
        Ok(())
    }

    /// Renames a live view and its backing table.
    pub fn rename(&mut self, writer: &mut dyn RowWriter, name: &str) -> Result<()> {
        let Some(plan) = &self.plan else { return Ok(()) };
        writer.pin_schema();
        let Connection { session, target, .. } = writer.connection();
        let backing_table = plan.backing_table(name, target);
        if self.stores_rows() {
            self.index.remove(writer.connection(), &self.backing_table)?;
            session.run(&sql!(
                "ALTER TABLE {} RENAME TO {}",
                target.table(&self.backing_table),
                ident(&backing_table)
            ))?;
        }
        if let Some(output) = plan.output(name, target) {
            session.run(&sql!("DROP VIEW {}", target.table(&self.name)))?;
            session.run(&sql!("CREATE VIEW {} AS {output}", target.table(name)))?;
        }
        writer.pin_schema();
        (self.name, self.backing_table) = (name.to_string(), backing_table);
        Ok(())
    }

    /// Applies the pending delta in `changes`. Returns false if there was none. With
    /// `has_dependents`, leaves the view's own delta in `DELTA`.
    pub fn update(&mut self, writer: &mut dyn RowWriter, changes: &Sql, has_dependents: bool) -> Result<bool> {
        let Some(plan) = &self.backfilled_plan().filter(|_| self.has_changes) else { return Ok(false) };
        writer.choose_view_storage(plan.has_floats())?;
        let Connection { session, target, .. } = writer.connection();
        let rows = ViewTable { session, statements: Statements { target, name: &self.name, plan } };
        let changed = rows.update(changes, self.has_removed, has_dependents, self.index.exists)?;
        writer.choose_view_storage(false)?;
        (self.has_changes, self.has_removed) = (false, false);
        Ok(changed)
    }
}

/// Returns true if `name` is a table, and not a view, in the mirror's schema.
fn is_table(connection: &Connection, name: &str) -> bool {
    let Connection { session, target, .. } = connection;
    columns(session, &target.catalog, &target.schema, name).is_some()
}
