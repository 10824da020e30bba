//! Maintains all materialized views of a mirror during its transactions.
//!
//! A failing view must not stop the mirror. Its error aborts the transaction, and the retry
//! rebuilds the view. If that fails too, the view stops and records the reason.

use std::sync::Arc;
use std::time::Duration;

use super::catalog;
use super::cost_model::CostModel;
use super::definitions::ViewDefinitions;
use super::renames::Renames;
use super::resolver::Resolver;
use super::view::{ALWAYS, View, ViewState};
use crate::parse::functions::Functions;
use crate::partitioned::as_tiered_table;
use crate::plan::step_plan::substitute_tables;
use maniac_base::{Backoff, Version};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, Tables, VIEWS_TABLE};
use maniac_model::sql::{Name, Sql, ident, sql};
use maniac_sink::{Connection, Sink, Target, repairs};

/// The materialized views of one mirror.
///
/// In a transaction, the caller reports each table write, and then calls [`Self::finish`]. After
/// any error it must roll back, and call [`Self::undo`] with a clone from before the transaction.
/// Only the mirror's thread uses this type, so it has no locks.
#[derive(Clone, Debug, Default)]
pub struct MaterializedViews {
    /// In dependency order: a view reads only earlier views.
    pub(super) list: Vec<View>,
    pub(super) resolver: Resolver,
    /// The view whose statement is running. It stays set if the statement fails.
    pub(super) running: Option<Name>,
    pub(super) costs: CostModel,
    /// True if `finish` must plan again even though no table was altered.
    pub(super) needs_replan: bool,
}

impl MaterializedViews {
    /// Sets DuckDB's function list, which planning requires.
    pub fn set_functions(&mut self, functions: Arc<Functions>) {
        self.resolver.functions = functions;
    }

    /// Reads and plans the stored views. Their rebuilds and refreshes remain due.
    ///
    /// # Errors
    /// Fails if the mirror's metadata tables cannot be read.
    pub fn reload(
        &self,
        connection: &Connection,
        tables: &mut Tables,
    ) -> Result<MaterializedViews> {
        let mut list: Vec<View> = catalog::read(&connection.session, &connection.target)?
            .into_iter()
            .map(View::from_stored)
            .collect();

        // Carry over the state that is not stored.
        for view in &mut list {
            let Some(previous) = self
                .list
                .iter()
                .find(|previous| previous.is_named(&view.name))
            else {
                continue;
            };
            view.freshness.next = view.freshness.next.min(previous.freshness.next);
            view.computed_at = previous.computed_at;
            view.overdue = previous.overdue;
            if previous.state == ViewState::NeedsRebuild {
                view.state = ViewState::NeedsRebuild;
            }
        }

        let renames = Arc::new(Renames::read(&connection.session, &connection.target)?);
        let mut views = MaterializedViews {
            list,
            resolver: Resolver {
                renames,
                functions: self.resolver.functions.clone(),
            },
            ..MaterializedViews::default()
        };
        views.reserve_names(tables);
        views.resolver.replan(&mut views.list, connection, tables);
        Ok(views)
    }

    /// Returns the same queries as plain views, to be created in another mirror.
    pub fn as_queries(&self, target: &Target) -> MaterializedViews {
        let list = self
            .list
            .iter()
            .filter(|view| !view.is_shadow_or_old())
            .map(|view| {
                let mut query = View::new(&view.name);
                query.sql = match &view.plan {
                    // A reference to this mirror's schema must resolve to the other mirror's, so
                    // use the planned query, with unqualified table names.
                    Some(plan)
                        if view
                            .sql
                            .to_lowercase()
                            .contains(&target.schema.to_lowercase()) =>
                    {
                        let definition = &plan.definition;
                        substitute_tables(&definition.query, &|index| {
                            ident(&definition.reads[index])
                        })
                        .into()
                    }
                    _ => view.sql.clone(),
                };
                // This interval marks a plain view.
                query.refresh = Some(ALWAYS);
                query
            });
        MaterializedViews {
            list: list.collect(),
            resolver: self.resolver.clone(),
            ..MaterializedViews::default()
        }
    }

    /// Returns the views of a mirror that inherits them. They are still to be computed.
    pub fn inherited(definitions: ViewDefinitions, functions: Arc<Functions>) -> MaterializedViews {
        let list = definitions
            .views
            .into_iter()
            .map(View::from_stored)
            .collect();
        MaterializedViews {
            list,
            resolver: Resolver {
                functions,
                renames: Arc::new(definitions.renames),
            },
            ..MaterializedViews::default()
        }
    }

    /// Stores the definitions with which a new mirror starts.
    ///
    /// # Errors
    /// Fails if the metadata tables cannot be written.
    pub fn create_catalog(&self, sink: &mut Sink) -> Result<()> {
        if self.list.is_empty() {
            return Ok(());
        }
        catalog::create(&sink.connection().session, &sink.connection().target)?;
        if *self.resolver.renames != Renames::default() {
            self.resolver.renames.write(sink)?;
        }
        self.write(sink)
    }

    /// Reserves the names of the views and their backing tables, so that no source table gets one.
    pub fn reserve_names(&self, tables: &mut Tables) {
        for view in &self.list {
            let steps = view
                .stored_steps
                .iter()
                .flat_map(|step| [&step.name, &step.table]);
            for name in steps.chain([&view.name, &view.backing_table]) {
                // `keep` marks the name as taken.
                tables.names().keep(name);
            }
        }
    }

    /// Returns the names of the backing tables and of the table of definitions.
    pub fn tables(&self) -> Vec<Name> {
        let mut names: Vec<Name> = self.list.iter().flat_map(View::tables).collect();
        if !self.list.is_empty() {
            names.push(VIEWS_TABLE.into());
        }
        names
    }

    /// Describes the partitioned views that have their rows, as tables.
    pub fn partitioned_tables(&self, tables: &Tables) -> Vec<MirrorTable> {
        let views = self.list.iter().filter(|view| {
            !view.partition_by.is_empty()
                && !view.is_shadow_or_old()
                && view.state == ViewState::Live
                && view.backing_table == view.name
        });
        views
            .filter_map(|view| Some(as_tiered_table(view.plan.as_ref()?, &view.name, tables)))
            .collect()
    }

    /// Returns true if a view is known to have an index.
    pub fn has_indexes(&self) -> bool {
        self.list
            .iter()
            .flat_map(|view| &view.steps)
            .any(|step| step.index.exists)
    }

    /// Returns true if a view reads this mirror table.
    pub fn reads(&self, table: &str) -> bool {
        self.list.iter().any(|view| view.reads(table))
    }

    /// Returns true if changes of this mirror table are applied to a view incrementally.
    pub(super) fn has_dependents(&self, table: &str) -> bool {
        self.list.iter().any(|view| view.is_incremental_over(table))
    }

    /// Frees the dead rows of the views, and indexes those that have become large. Call this
    /// between transactions. A failed attempt is repeated later.
    pub fn maintain_tables(&mut self, sink: &mut Sink) {
        let steps = self
            .list
            .iter_mut()
            .filter(|view| view.state == ViewState::Live)
            .flat_map(|view| &mut view.steps);
        // A step that is still being backfilled is left alone.
        for step in steps.filter(|step| step.backfill.is_none()) {
            if let Err(error) = step.reclaim(sink) {
                tracing::warn!(step = step.name.as_str(), kind = ?error.kind(), "could not compact a materialized view");
            }
            step.index
                .add_if_due(sink.connection(), &step.plan, &step.name);
        }
    }

    /// Estimates whether a view joins the delta of `changed` with `table` on that table's key.
    pub fn joins_by_key(&self, changed: &str, table: &MirrorTable) -> bool {
        let [key] = table.key[..] else { return false };
        let steps = self
            .list
            .iter()
            .filter(|view| view.is_incremental_over(changed))
            .flat_map(|view| &view.steps);
        let plans = steps
            .map(|step| &step.plan)
            .filter(|plan| plan.reads(changed));
        plans
            .flat_map(|plan| &plan.joined)
            .any(|joined| joined.joins_on(&table.name, &table.columns[key].name))
    }

    /// Schedules the rebuild of the views that read a table that was reloaded or altered.
    pub fn table_reloaded(&mut self, table: &str) {
        self.invalidate_readers(table);
        for view in self
            .list
            .iter_mut()
            .filter(|view| view.is_incremental_over(table))
        {
            view.state = ViewState::NeedsRebuild;
        }
    }

    /// Schedules the rebuild of all views, including stopped ones.
    pub fn schedule_rebuilds(&mut self) {
        for view in &mut self.list {
            view.state = ViewState::NeedsRebuild;
        }
    }

    /// Records a table rename, so that views find the table under its new name.
    ///
    /// # Errors
    /// Fails if the rename cannot be stored.
    pub fn table_renamed(&mut self, sink: &mut Sink, from: &Name, to: &str) -> Result<()> {
        if self.add_rename(from, to) {
            self.resolver.renames.write(sink)?;
        }
        Ok(())
    }

    /// Records a table rename in memory only. Returns true if it affects a view.
    pub fn add_rename(&mut self, from: &Name, to: &str) -> bool {
        // A view without a plan has no list of inputs, so its text is searched.
        let mentions = |view: &View| {
            view.reads(from)
                || (view.plan.is_none() && view.sql.to_lowercase().contains(&from.to_lowercase()))
        };
        let is_read = self.list.iter().any(mentions);
        Arc::make_mut(&mut self.resolver.renames).add(from, to, is_read)
    }

    /// Like [`Self::table_reloaded`], for a history table, whose columns may have changed too.
    pub fn history_reloaded(&mut self, history: &str) {
        self.table_reloaded(history);
        self.needs_replan = true;
    }

    /// Marks the views that read a changed table or view as stale.
    pub(super) fn invalidate_readers(&mut self, table: &str) {
        for view in &mut self.list {
            if view.reads(table) {
                view.invalidate();
            }
        }
    }

    /// Updates, rebuilds or stops each view after all tables of a transaction are written.
    /// `altered` is true after a schema change, and `version` is the one that the tables now show.
    /// Returns true if a view was built or dropped.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn finish(
        &mut self,
        sink: &mut Sink,
        tables: &Tables,
        altered: bool,
        version: Version,
    ) -> Result<bool> {
        if std::mem::take(&mut self.needs_replan) || altered {
            self.resolver
                .replan(&mut self.list, sink.connection(), tables);
        }

        let mut changed = false;
        for index in 0..self.list.len() {
            let view = &self.list[index];
            if view.state == ViewState::Live && !view.steps.iter().any(|step| step.has_changes) {
                continue;
            }
            let name = view.name.clone();
            self.running = Some(name.clone());
            // This names the view as the session's current work.
            let _announced = sink.connection().session.announce(&name);
            match self.list[index].state.clone() {
                ViewState::Live => self.update(sink, index)?,
                ViewState::NeedsRebuild => {
                    tracing::debug!(view = name.as_str(), "rebuilding a materialized view");
                    // A view over stale views is only as new as the oldest of them.
                    let version = self.input_version(&self.list[index]).unwrap_or(version);
                    self.list[index].rebuild(sink, version)?;
                    if std::mem::take(&mut self.list[index].has_failed_update) {
                        repairs::report(sink.target(), &name, "its incremental update failed");
                    }
                    // A rebuild yields no delta, so the views that read this one are rebuilt too.
                    self.table_reloaded(&name);
                    changed = true;
                }
                ViewState::Failed(reason) => {
                    tracing::error!(
                        view = name.as_str(),
                        "stopping a materialized view; maniac_views() has the reason"
                    );
                    self.stop_view(sink, index, reason)?;
                    changed = true;
                }
                ViewState::Stopped(_) => {}
            }
            self.running = None;
        }

        if changed {
            self.costs.forget();
            self.write(sink)?;
        }
        Ok(changed)
    }

    /// Replaces a failed view with an error and records the reason. The views that read it fail too.
    fn stop_view(&mut self, sink: &mut Sink, index: usize, reason: String) -> Result<()> {
        let view = &mut self.list[index];
        view.replace_with_error(sink, &reason)?;
        view.state = ViewState::Stopped(reason);
        // No change of the mirror tells when an outside input is repaired, so schedule a restart
        // now.
        if view.is_volatile() {
            view.invalidate();
        }

        let name = view.name.clone();
        for reader in &mut self.list {
            if reader.reads(&name) {
                reader.state = ViewState::Failed(format!("it reads {name}, which has stopped"));
            }
        }
        Ok(())
    }

    /// Returns the version of a view's rows, or `None` if that is the mirror's version.
    pub(super) fn version_of(&self, view: &View) -> Option<Version> {
        let stale_version = if view.freshness.is_current() {
            None
        } else {
            view.freshness.version
        };
        stale_version
            .into_iter()
            .chain(self.input_version(view))
            .min()
    }

    /// Returns the oldest version among the stale views that a view depends on.
    pub(super) fn input_version(&self, view: &View) -> Option<Version> {
        if !self.has_refreshed_views() {
            return None;
        }
        self.list
            .iter()
            .filter(|input| view.reads(&input.name))
            .filter_map(|input| self.version_of(input))
            .min()
    }

    /// Returns true if the rows of some view may be older than the mirror's version.
    fn has_refreshed_views(&self) -> bool {
        self.list
            .iter()
            .any(|view| view.freshness.version.is_some())
    }

    /// Returns the time until the next scheduled rebuild or restart of a view.
    pub fn next_rebuild(&self) -> Option<Duration> {
        self.list.iter().filter_map(View::time_to_rebuild).min()
    }

    /// Marks those stopped views for a rebuild from whose schedule `take` gets an attempt.
    pub fn restart(&mut self, take: fn(&mut Backoff) -> bool) {
        for view in self
            .list
            .iter_mut()
            .filter(|view| matches!(view.state, ViewState::Stopped(_)))
        {
            if take(&mut view.restart) {
                // The views that read a stopped one need plans again.
                self.needs_replan = true;
                view.state = ViewState::NeedsRebuild;
            }
        }
    }

    /// Stores the definitions and states of all views.
    ///
    /// # Errors
    /// Fails if the table of definitions cannot be written.
    pub fn write(&self, sink: &mut Sink) -> Result<()> {
        let stored: Vec<_> = self.list.iter().map(View::stored).collect();
        catalog::write(sink, &stored)
    }

    /// Returns true if the statement that failed belongs to this view.
    pub fn has_failed(&self, name: &str) -> bool {
        self.running.as_ref().is_some_and(|running| running == name)
    }

    /// Restores the state from before a failed transaction. Returns true if a view caused the
    /// error; a retry then rebuilds or stops that view.
    pub fn undo(&mut self, before: &MaterializedViews, error: &Error) -> bool {
        let running = self.running.take();
        let failed_view = self
            .list
            .iter()
            .find(|view| Some(&view.name) == running.as_ref());
        // A transient error is not the view's fault, so its state stays as it was.
        let to_blame = match failed_view {
            Some(view) if !view.may_retry(error) => Some((view.name.clone(), view.state.clone())),
            _ => None,
        };
        *self = before.clone();

        let Some((name, state)) = to_blame else {
            return false;
        };
        let reason = error.summary();
        // If even dropping the view fails, the mirror can only report the error and retry.
        if matches!(state, ViewState::Failed(_)) {
            return false;
        }
        tracing::warn!(view = name.as_str(), kind = ?error.kind(), "maintenance of a materialized view failed");
        let Some(view) = self.list.iter_mut().find(|view| view.name == name) else {
            // The failed transaction had created the view.
            return false;
        };
        // A failed update is followed by a rebuild, and a failed rebuild stops the view.
        view.has_failed_update = state == ViewState::Live;
        view.state = match state {
            ViewState::Live => ViewState::NeedsRebuild,
            _ => ViewState::Failed(reason),
        };
        true
    }

    /// Drops all backing tables and schedules their rebuild, for a reload of the whole mirror.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn clear(&mut self, sink: &mut Sink) -> Result<()> {
        for view in &mut self.list {
            view.drop(sink)?;
            view.state = ViewState::NeedsRebuild;
        }
        if !self.list.is_empty() {
            self.write(sink)?;
        }
        Ok(())
    }

    /// Returns true if both have the same definitions, in the same order.
    pub fn has_same_definitions(&self, other: &MaterializedViews) -> bool {
        let others = other.list.iter().map(View::request);
        self.list.iter().map(View::request).eq(others)
    }

    /// Plans the views without creating them. Returns the name of each that cannot be maintained in
    /// the connection's target, with the reason.
    pub fn unplannable(&self, connection: &Connection, tables: &Tables) -> Vec<(Name, String)> {
        let mut views = self.list.clone();
        self.resolver.replan(&mut views, connection, tables);
        let mut failures = Vec::new();
        for view in views {
            if let ViewState::Failed(reason) = view.state {
                failures.push((view.name, reason));
            }
        }
        failures
    }

    /// Drops these views, and schedules a build of the `other` ones instead.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn replace(&mut self, sink: &mut Sink, other: &MaterializedViews) -> Result<()> {
        self.clear(sink)?;
        *self = other.clone();
        if !sink.connection().has_table(VIEWS_TABLE) {
            self.create_catalog(sink)?;
        }
        // The copied views describe the other mirror's tables, so they are reset too.
        self.clear(sink)?;
        self.write(sink)
    }

    /// Returns true if any view has stopped.
    pub fn has_stopped(&self) -> bool {
        self.list
            .iter()
            .any(|view| matches!(view.state, ViewState::Stopped(_)))
    }

    /// Returns true if a view is waiting to be rebuilt or dropped.
    pub fn has_pending_work(&self) -> bool {
        self.list
            .iter()
            .any(|view| matches!(view.state, ViewState::NeedsRebuild | ViewState::Failed(_)))
    }
}

/// Returns the temporary table that holds the pending delta of a step.
pub(super) fn pending_delta(view: usize, step: usize) -> Sql {
    sql!("temp.main._maniac_changes_{view}_{step}")
}
