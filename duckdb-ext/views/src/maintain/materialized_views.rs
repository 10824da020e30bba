//! Maintains all materialized views of a mirror during its transactions.
//!
//! A failing view must not stop the mirror. Its error aborts the transaction, and the retry
//! rebuilds the view. If that fails too, the view stops and records the reason.

use std::sync::Arc;
use std::time::Duration;

use super::catalog;
use super::definitions::ViewDefinitions;
use super::histories::history_of;
use super::renames::Renames;
use super::resolver::Resolver;
use super::small_delta::MAX_CHANGED;
use super::table::ViewTable;
use super::view::{ALWAYS, View, ViewState};
use crate::parse::functions::Functions;
use crate::plan::delta::{DELTA, TableDelta, append_delta, create_delta, delta_query};
use crate::plan::statements::Statements;
use crate::plan::view_plan::substitute_tables;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, Tables, VIEWS_TABLE};
use maniac_model::source::Value;
use maniac_model::sql::{Sql, ident, sql};
use maniac_sink::netting::{Net, NetTable};
use maniac_sink::{Connection, RowWriter, Target, upsert};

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
    running: Option<String>,
    /// True if `finish` must plan again even though no table was altered.
    needs_replan: bool,
}

impl MaterializedViews {
    /// Sets DuckDB's function list, which planning requires.
    pub fn set_functions(&mut self, functions: Arc<Functions>) {
        self.resolver.functions = functions;
    }

    /// Reads and plans the stored views. Views that needed a rebuild still do.
    ///
    /// # Errors
    /// Fails if the mirror's metadata tables cannot be read.
    pub fn reload(&self, connection: &Connection, tables: &mut Tables) -> Result<MaterializedViews> {
        let mut list: Vec<View> =
            catalog::read(&connection.session, &connection.target)?.into_iter().map(View::from_stored).collect();
        for due in self.list.iter().filter(|view| view.state == ViewState::NeedsRebuild) {
            list.iter_mut()
                .filter(|view| view.is_named(&due.name))
                .for_each(|view| view.state = ViewState::NeedsRebuild);
        }
        let renames = Arc::new(Renames::read(&connection.session, &connection.target)?);
        let mut views = MaterializedViews {
            list,
            resolver: Resolver { renames, functions: self.resolver.functions.clone() },
            ..MaterializedViews::default()
        };
        views.reserve_names(tables);
        views.resolver.replan(&mut views.list, connection, tables);
        Ok(views)
    }

    /// Returns the same queries as plain views, to be created in another mirror.
    pub fn as_queries(&self, target: &Target) -> MaterializedViews {
        let list = self.list.iter().filter(|view| !view.is_shadow_or_old()).map(|view| {
            let mut query = View::new(&view.name);
            // References to this mirror's schema must resolve to the other mirror's.
            let plan = view.plan.as_ref().filter(|_| view.sql.to_lowercase().contains(&target.schema.to_lowercase()));
            let sql = plan.map_or_else(
                || view.sql.clone(),
                |plan| substitute_tables(&plan.query, &|index| ident(&plan.reads[index])).into(),
            );
            (query.sql, query.refresh) = (sql, Some(ALWAYS));
            query
        });
        MaterializedViews { list: list.collect(), resolver: self.resolver.clone(), ..MaterializedViews::default() }
    }

    /// Returns the views of a mirror that inherits them. They are still to be computed.
    pub fn inherited(definitions: ViewDefinitions, functions: Arc<Functions>) -> MaterializedViews {
        let list = definitions.views.into_iter().map(View::from_stored).collect();
        MaterializedViews {
            list,
            resolver: Resolver { functions, renames: Arc::new(definitions.renames) },
            ..MaterializedViews::default()
        }
    }

    /// Stores the definitions with which a new mirror starts.
    ///
    /// # Errors
    /// Fails if the metadata tables cannot be written.
    pub fn create_catalog(&self, writer: &mut dyn RowWriter) -> Result<()> {
        if self.list.is_empty() {
            return Ok(());
        }
        catalog::create(&writer.connection().session, &writer.connection().target)?;
        writer.pin_schema();
        if *self.resolver.renames != Renames::default() {
            self.resolver.renames.write(writer)?;
        }
        self.write(writer)
    }

    /// Reserves the names of the views and their backing tables, so that no source table gets one.
    pub fn reserve_names(&self, tables: &mut Tables) {
        for view in &self.list {
            [&view.name, &view.backing_table].into_iter().for_each(|name| tables.names().keep(name));
        }
    }

    /// Returns the names of the backing tables and of the table of definitions.
    pub fn tables(&self) -> Vec<String> {
        let own = self.list.iter().filter(|view| view.stores_rows() && !view.backing_table.is_empty());
        let own = own.map(|view| view.backing_table.clone());
        own.chain((!self.list.is_empty()).then(|| VIEWS_TABLE.to_string())).collect()
    }

    /// Returns true if a view reads this mirror table.
    pub fn reads(&self, table: &str) -> bool {
        self.list.iter().any(|view| view.reads(table))
    }

    /// Returns true if changes of this mirror table are applied to a view incrementally.
    pub fn has_dependents(&self, table: &str) -> bool {
        self.list.iter().any(|view| view.is_incremental_over(table))
    }

    /// Indexes the views that have become large. Call this before a batch's transaction.
    pub fn add_indexes(&mut self, connection: &Connection) {
        for view in self.list.iter_mut().filter(|view| view.state == ViewState::Live && view.backfill.is_none()) {
            if let Some(plan) = &view.plan {
                view.index.add_if_due(connection, plan, &view.backing_table);
            }
        }
    }

    /// Estimates whether a view joins the delta of `changed` with `table` on that table's key.
    pub fn joins_by_key(&self, changed: &str, table: &MirrorTable) -> bool {
        let [key] = table.key[..] else { return false };
        let plans =
            self.list.iter().filter(|view| view.is_incremental_over(changed)).filter_map(|view| view.plan.as_ref());
        plans.flat_map(|plan| &plan.joined).any(|joined| joined.joins_on(&table.name, &table.columns[key].name))
    }

    /// Schedules the rebuild of the views that read a table that was reloaded or altered.
    pub fn table_reloaded(&mut self, table: &str) {
        self.invalidate_readers(table);
        self.list
            .iter_mut()
            .filter(|view| view.is_incremental_over(table))
            .for_each(|view| view.state = ViewState::NeedsRebuild);
    }

    /// Records a table rename, so that views find the table under its new name.
    ///
    /// # Errors
    /// Fails if the rename cannot be stored.
    pub fn table_renamed(&mut self, writer: &mut dyn RowWriter, from: &str, to: &str) -> Result<()> {
        if self.add_rename(from, to) { self.resolver.renames.write(writer) } else { Ok(()) }
    }

    /// Records a table rename in memory only. Returns true if it affects a view.
    pub fn add_rename(&mut self, from: &str, to: &str) -> bool {
        let mentions = |view: &View| {
            view.reads(from) || view.plan.is_none() && view.sql.to_lowercase().contains(&from.to_lowercase())
        };
        let is_read = self.list.iter().any(mentions);
        Arc::make_mut(&mut self.resolver.renames).add(from, to, is_read)
    }

    /// Like [`Self::table_reloaded`], for a history table, whose columns may have changed too.
    pub fn history_reloaded(&mut self, history: &str) {
        self.table_reloaded(history);
        self.needs_replan = true;
    }

    /// Captures the old rows. Call this before writing `changes`.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn before_write(&mut self, connection: &Connection, table: &MirrorTable, changes: &NetTable) -> Result<()> {
        let keys = keys(changes, &|net| !matches!(net, Net::Insert(_)));
        if keys.is_empty() || !self.has_dependents(&table.name) {
            return Ok(());
        }
        capture_rows(connection, table, &keys, -1, true)
    }

    /// Captures the new rows and propagates the delta. Call this after writing `changes`.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn after_write(&mut self, connection: &Connection, table: &MirrorTable, changes: &NetTable) -> Result<()> {
        if changes.changes.is_empty() || !self.reads(&table.name) {
            return Ok(());
        }
        let has_removed = changes.deleted() > 0;
        let keys = keys(changes, &|net| !matches!(net, Net::Delete));
        if !keys.is_empty() && self.has_dependents(&table.name) {
            capture_rows(connection, table, &keys, 1, !has_removed)?;
        }
        let remaining = self.apply_small_delta(connection, table, changes, DELTA)?;
        self.propagate(connection, table, &remaining, has_removed)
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
        self.propagate(connection, table, &remaining, changes.deleted() > 0)
    }

    /// Runs `change`, which writes `keys` in the history of `table`, and propagates its delta.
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
        let dependents = table.history().map_or(Vec::new(), |history| self.dependents(&history.name));
        let history = (!dependents.is_empty()).then(|| history_of(connection, table)).flatten();
        let Some(history) = history else { return change() };
        capture_rows(connection, &history, keys, -1, true)?;
        change()?;
        capture_rows(connection, &history, keys, 1, false)?;
        self.propagate(connection, &history, &dependents, true)
    }

    /// Marks the views that read a changed table or view as stale.
    fn invalidate_readers(&mut self, table: &str) {
        self.list.iter_mut().filter(|view| view.reads(table)).for_each(View::invalidate);
    }

    /// Marks the readers of `table` as stale, and returns the indexes of the incremental ones.
    fn dependents(&mut self, table: &str) -> Vec<usize> {
        self.invalidate_readers(table);
        (0..self.list.len()).filter(|index| self.list[*index].is_incremental_over(table)).collect()
    }

    /// Applies a delta by the fast path where possible. Returns the indexes of the other views.
    fn apply_small_delta(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
        delta: &Sql,
    ) -> Result<Vec<usize>> {
        let Connection { session, target, .. } = connection;
        let mut remaining = Vec::new();
        for index in self.dependents(&table.name) {
            let view = &self.list[index];
            let is_eligible =
                changes.changes.len() <= MAX_CHANGED && !view.has_changes && !self.has_dependents(&view.name);
            self.running = Some(view.name.clone());
            let _announced = session.announce(&view.name);
            let is_added = view.backfilled_plan().filter(|_| is_eligible).map_or(Ok(false), |plan| {
                let rows = ViewTable { session, statements: Statements { target, name: &view.name, plan: &plan } };
                rows.apply_small_delta(&TableDelta { target, table, delta }, view.index.exists)
            })?;
            self.running = None;
            match is_added {
                true => self.invalidate_readers(&self.list[index].name.clone()),
                false => remaining.push(index),
            }
        }
        Ok(remaining)
    }

    /// Propagates `DELTA` of a table or earlier view to the pending deltas of the given views.
    fn propagate(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        positions: &[usize],
        has_removed: bool,
    ) -> Result<()> {
        let Connection { session, target, .. } = connection;
        for &index in positions {
            let view = &mut self.list[index];
            let Some(plan) = view.backfilled_plan() else { continue };
            let rows = Statements { target, name: &view.name, plan: &plan };
            let statements =
                rows.propagate(&TableDelta { target, table, delta: DELTA }, &pending_delta(index), !view.has_changes);
            view.has_changes = true;
            view.has_removed |= has_removed || plan.is_optional(&table.name);
            self.running = Some(view.name.clone());
            let _announced = session.announce(&view.name);
            statements.iter().try_for_each(|statement| session.run(statement).map(drop))?;
            self.running = None;
        }
        Ok(())
    }

    /// Updates, rebuilds or stops each view after all tables of a transaction are written.
    /// `altered` is true after a schema change. Returns true if a view was built or dropped.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn finish(&mut self, writer: &mut dyn RowWriter, tables: &Tables, altered: bool) -> Result<bool> {
        if std::mem::take(&mut self.needs_replan) || altered {
            self.resolver.replan(&mut self.list, writer.connection(), tables);
        }
        let mut changed = false;
        for index in 0..self.list.len() {
            let name = self.list[index].name.clone();
            self.running = Some(name.clone());
            let _announced = writer.connection().session.announce(&name);
            match self.list[index].state.clone() {
                ViewState::Live => self.update(writer, index)?,
                ViewState::NeedsRebuild => {
                    tracing::debug!(view = name, "rebuilding a materialized view");
                    self.list[index].rebuild(writer)?;
                    self.table_reloaded(&name);
                    changed = true;
                }
                ViewState::Failed(reason) => {
                    tracing::warn!(view = name, "stopping a materialized view; maniac_views() has the reason");
                    self.list[index].drop(writer)?;
                    self.list[index].state = ViewState::Stopped(reason);
                    let reason = format!("it reads {name}, which has stopped");
                    let readers = self.list.iter_mut().filter(|reader| reader.reads(&name));
                    readers.for_each(|reader| reader.state = ViewState::Failed(reason.clone()));
                    changed = true;
                }
                ViewState::Stopped(_) => {}
            }
            self.running = None;
        }
        if changed {
            self.write(writer)?;
        }
        Ok(changed)
    }

    /// Applies a view's pending delta, and propagates the result to the views that read it.
    fn update(&mut self, writer: &mut dyn RowWriter, index: usize) -> Result<()> {
        let name = self.list[index].name.clone();
        let has_dependents = self.has_dependents(&name);
        let view = &mut self.list[index];
        let plan = view.plan.clone();
        if view.update(writer, &pending_delta(index), has_dependents)?
            && let Some(plan) = plan
        {
            let dependents = self.dependents(&name);
            self.propagate(writer.connection(), &plan.as_table(&name), &dependents, true)?;
        }
        Ok(())
    }

    /// Returns the time until the next scheduled refresh or restart of a view.
    pub fn next_refresh(&self) -> Option<Duration> {
        self.list.iter().filter_map(View::time_to_rebuild).min()
    }

    /// Marks the views whose refresh or restart is due for a rebuild.
    pub fn refresh(&mut self) {
        for view in &mut self.list {
            let is_due = match view.state {
                ViewState::Live => view.time_to_rebuild() == Some(Duration::ZERO),
                ViewState::Stopped(_) => view.restart.take_due(),
                _ => false,
            };
            if is_due {
                // The views that read a stopped one need plans again.
                self.needs_replan |= view.state != ViewState::Live;
                view.state = ViewState::NeedsRebuild;
            }
        }
    }

    /// Stores the definitions and states of all views.
    ///
    /// # Errors
    /// Fails if the table of definitions cannot be written.
    pub fn write(&self, writer: &dyn RowWriter) -> Result<()> {
        let Connection { session, target, .. } = writer.connection();
        catalog::write(session, target, &self.list.iter().map(View::stored).collect::<Vec<_>>())
    }

    /// Returns true if the statement that failed belongs to this view.
    pub fn has_failed(&self, name: &str) -> bool {
        self.running.as_ref().is_some_and(|running| running.eq_ignore_ascii_case(name))
    }

    /// Restores the state from before a failed transaction. Returns true if a view caused the
    /// error; a retry then rebuilds or stops that view.
    pub fn undo(&mut self, before: &MaterializedViews, error: &Error) -> bool {
        let running = self.running.take();
        let failed = self.list.iter().find(|view| Some(&view.name) == running.as_ref());
        let failed = failed.map(|view| (view.name.clone(), view.state.clone()));
        *self = before.clone();
        let Some((name, state)) = failed else { return false };
        let reason = error.summary();
        // If even dropping the view fails, the mirror can only report the error and retry.
        let is_stuck = matches!(state, ViewState::Failed(_));
        if is_stuck || error.is_transient() {
            return false;
        }
        tracing::warn!(view = name, kind = ?error.kind(), "maintenance of a materialized view failed");
        let view = self.list.iter_mut().find(|view| view.name == name);
        let blamed = view.map(|view| {
            view.state = match state {
                ViewState::Live => ViewState::NeedsRebuild,
                _ => ViewState::Failed(reason),
            }
        });
        blamed.is_some()
    }

    /// Drops all backing tables and schedules their rebuild, for a reload of the whole mirror.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn clear(&mut self, writer: &mut dyn RowWriter) -> Result<()> {
        for view in &mut self.list {
            view.drop(writer)?;
            view.state = ViewState::NeedsRebuild;
        }
        if self.list.is_empty() { Ok(()) } else { self.write(writer) }
    }

    /// Returns true if any view has stopped.
    pub fn has_stopped(&self) -> bool {
        self.list.iter().any(|view| matches!(view.state, ViewState::Stopped(_)))
    }

    /// Returns true if a view is waiting to be rebuilt or dropped.
    pub fn has_pending_work(&self) -> bool {
        self.list.iter().any(|view| matches!(view.state, ViewState::NeedsRebuild | ViewState::Failed(_)))
    }
}

/// Returns the temporary table that holds the pending delta of the view at this index.
pub(super) fn pending_delta(view: usize) -> Sql {
    sql!("temp.main._maniac_changes_{view}")
}

/// Returns the keys of the changes for which `of` is true.
fn keys<'c>(changes: &'c NetTable, of: &dyn Fn(&Net) -> bool) -> Vec<&'c [Value]> {
    changes.changes.iter().filter(|(_, net)| of(net)).map(|(key, _)| key.as_slice()).collect()
}

/// Appends the current rows with the given keys to `DELTA`.
fn capture_rows(
    connection: &Connection,
    table: &MirrorTable,
    keys: &[&[Value]],
    weight: i32,
    is_new: bool,
) -> Result<()> {
    let Connection { session, target, .. } = connection;
    upsert::of_keys(session, target, table, keys, |rows| {
        session.run(&append_delta(&sql!("(SELECT t.* FROM {rows})"), weight, is_new)).map(drop)
    })
}
