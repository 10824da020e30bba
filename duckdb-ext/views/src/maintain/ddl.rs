//! Creates, drops, describes and replaces materialized views.

use std::sync::Arc;
use std::time::Duration;

use super::backfill::Backfill;
use super::catalog;
use super::histories::with_histories;
use super::materialized_views::{MaterializedViews, pending_delta};
use super::view::{View, ViewRequest, ViewState};
use crate::plan::delta::{DELTA, TableDelta};
use crate::plan::statements::{Statements, verification_query};
use crate::plan::view_plan::{Class, Plan};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Tables;
use maniac_model::sql::{Sql, sql};
use maniac_sink::{Connection, RowWriter, Target};

/// The status of a materialized view, as shown to users.
#[derive(Clone, Debug, PartialEq)]
pub struct MaterializedView {
    /// The name in the mirror's schema.
    pub name: String,
    /// The query as the user wrote it.
    pub sql: String,
    /// The maintenance class, or `None` if the query has no plan.
    pub class: Option<Class>,
    /// The reason why the view has that class, or why it has stopped.
    pub reason: String,
    /// True if the view is being maintained.
    pub is_live: bool,
    /// The query with qualified table names. Empty if it has no plan.
    pub query: Sql,
    /// The refresh interval, used if the view cannot be maintained incrementally.
    pub refresh: Option<Duration>,
}

/// Explains how a query would be maintained as a materialized view.
#[derive(Clone, Debug)]
pub struct PlannedView {
    /// The maintenance class, or `None` if the query cannot be a view.
    pub class: Option<Class>,
    /// The reason for the class or the rejection.
    pub reason: String,
    /// Pairs of a phase and a statement that runs in that phase.
    pub statements: Vec<(String, Sql)>,
}

/// The progress of a shadow view, which is built to replace another view.
pub enum Readiness {
    /// The backfill has read about this many rows of the view's first table.
    Filling(u64),
    /// The backfill is complete. This query returns `true` if the rows are correct.
    Filled(Sql),
    /// The view has stopped for this reason.
    Stopped(String),
}

impl MaterializedViews {
    /// Returns the status of every view except shadows and retained old versions.
    pub fn statuses(&self, target: &Target) -> Vec<MaterializedView> {
        let reports = self.list.iter().filter(|view| !view.is_shadow_or_old()).map(|view| {
            let plan = view.plan.as_ref();
            let reason = match &view.state {
                ViewState::Failed(reason) | ViewState::Stopped(reason) => reason.clone(),
                _ => plan.map_or(String::new(), |plan| plan.reason.clone()),
            };
            MaterializedView {
                name: view.name.clone(),
                sql: view.sql.clone(),
                class: plan.map(|plan| plan.class),
                reason,
                is_live: view.state == ViewState::Live,
                query: plan.map_or(Sql::default(), |plan| plan.query(target)),
                refresh: view.refresh,
            }
        });
        reports.collect()
    }

    /// Plans a view without creating it.
    ///
    /// # Errors
    /// Returns [`Error::Input`] with the reason if the query cannot be maintained.
    pub fn plan(&self, connection: &Connection, tables: &Tables, request: &ViewRequest<'_>) -> Result<Plan> {
        self.resolver.plan_request(&self.list, connection, tables, request).map_err(|error| {
            let hint = match error.is_final {
                true => "",
                false => ". With refresh := '1 minute' the view is recomputed at that interval",
            };
            Error::input(format!("view {}: {}{hint}", request.name, error.message(request.sql)))
        })
    }

    /// Explains how `sql` would be maintained. A rejected query has no statements.
    pub fn explain(&self, connection: &Connection, tables: &Tables, sql: &str) -> PlannedView {
        let target = &connection.target;
        let plan = match self.resolver.plan_request(
            &self.list,
            connection,
            tables,
            &ViewRequest { name: "", sql, refresh: None },
        ) {
            Ok(plan) => plan,
            Err(error) => {
                let class = (!error.is_final).then_some(Class::Whole);
                return PlannedView { class, reason: error.message(sql), statements: Vec::new() };
            }
        };
        let rows = Statements { target, name: "NAME", plan: &plan };
        let named = |phase: &str, statements: Vec<Sql>| {
            let named = statements.into_iter().map(|statement| (phase.to_string(), statement));
            named.collect::<Vec<_>>()
        };
        let mut statements = named("made", rows.creation());
        let views = self.list.iter().filter_map(|view| Some(Arc::new(view.plan.as_ref()?.as_table(&view.name))));
        let tables = with_histories(connection, tables).into_iter().chain(views);
        for table in tables.filter(|table| plan.reads(&table.name)) {
            let propagation =
                rows.propagate(&TableDelta { target, table: &table, delta: DELTA }, &pending_delta(0), true);
            statements.extend(named(&format!("{} changes", table.name), propagation));
        }
        statements.extend(named("end of a batch", rows.explain_update(&pending_delta(0))));
        PlannedView { class: Some(plan.class), reason: plan.reason.clone(), statements }
    }

    /// Adds a view or replaces its query. [`Self::finish`] then computes its rows.
    ///
    /// # Errors
    /// Fails if the table of view definitions cannot be created.
    pub fn add(&mut self, writer: &mut dyn RowWriter, request: &ViewRequest<'_>, plan: Plan) -> Result<()> {
        if !catalog::has_catalog(writer.connection()) {
            writer.pin_schema();
            let Connection { session, target, .. } = writer.connection();
            catalog::create(session, target)?;
            writer.pin_schema();
        }
        let known = self.list.iter().position(|view| view.is_named(request.name));
        let mut view = known.map_or_else(|| View::new(request.name), |index| self.list.remove(index));
        // The view keeps its position unless it reads a later view, so that stopped views that read
        // it can restart.
        let after_inputs = self.list.iter().rposition(|other| plan.reads(&other.name)).map_or(0, |index| index + 1);
        let position = known.unwrap_or(self.list.len()).max(after_inputs);
        (view.sql, view.refresh) = (request.sql.to_string(), request.refresh);
        (view.plan, view.state) = (Some(Arc::new(plan)), ViewState::NeedsRebuild);
        self.list.insert(position, view);
        Ok(())
    }

    /// Returns true if a view has this name, ignoring case.
    pub fn contains(&self, name: &str) -> bool {
        self.list.iter().any(|view| view.is_named(name))
    }

    /// Returns true if the requested view already exists, is live and can be read.
    pub fn is_current(&self, connection: &Connection, request: &ViewRequest<'_>) -> bool {
        let same =
            |view: &View| view.is_named(request.name) && view.sql == request.sql && view.refresh == request.refresh;
        self.list.iter().any(|view| same(view) && view.state == ViewState::Live && view.is_intact(connection))
    }

    /// Drops a view in the current transaction. Returns false if it does not exist.
    ///
    /// # Errors
    /// Fails if another view reads it, or if a statement fails.
    pub fn remove(&mut self, writer: &mut dyn RowWriter, name: &str) -> Result<bool> {
        let Some(index) = self.list.iter().position(|view| view.is_named(name)) else { return Ok(false) };
        if let Some(reader) = self.list.iter().find(|reader| reader.reads(&self.list[index].name)) {
            return Err(Error::input(format!("view {} reads {name}: drop that one first", reader.name)));
        }
        self.list.remove(index).drop(writer)?;
        self.write(writer)?;
        Ok(true)
    }

    /// Returns the progress of the shadow view `name`.
    pub fn readiness(&self, target: &Target, name: &str) -> Readiness {
        match self.list.iter().find(|view| view.is_named(name)) {
            Some(View { state: ViewState::Stopped(reason) | ViewState::Failed(reason), .. }) => {
                Readiness::Stopped(reason.clone())
            }
            Some(View { state: ViewState::Live, backfill: None, plan: Some(plan), .. }) => {
                Readiness::Filled(verification_query(target, name, plan))
            }
            Some(view) => Readiness::Filling(view.backfill.as_ref().map_or(0, Backfill::rows_read)),
            None => Readiness::Stopped("it was dropped".to_string()),
        }
    }

    /// Stages the next slice of a shadow view. [`Self::finish`] then applies it.
    ///
    /// # Errors
    /// Fails if the view was dropped, or if a statement fails.
    pub fn backfill_slice(&mut self, writer: &dyn RowWriter, tables: &Tables, name: &str) -> Result<()> {
        let (index, connection) = (self.position(name)?, writer.connection());
        let View { plan: Some(plan), backfill: Some(mut slices), state: ViewState::Live, .. } =
            self.list[index].clone()
        else {
            return Ok(());
        };
        if !slices.has_begun() {
            let tables = with_histories(connection, tables);
            slices = Backfill::sample(connection, &plan, &|name| {
                let view = || Some(self.list[self.position(name).ok()?].plan.as_ref()?.as_table(name));
                tables.iter().find(|table| table.name == name).map(|table| (**table).clone()).or_else(view)
            })?;
        }
        let rows = slices.next_plan(&plan).rows(&connection.target);
        connection.session.run(&sql!("CREATE OR REPLACE TEMP TABLE {} AS {rows}", pending_delta(index)))?;
        (self.list[index].backfill, self.list[index].has_changes) = (slices.advance(), true);
        Ok(())
    }

    /// Replaces the view `name` with `shadow`, and retains the old view as `retain_as`. The caller
    /// must then call [`Self::finish`].
    ///
    /// # Errors
    /// Fails if either view was dropped, if the result has a cycle, or if a statement fails.
    pub fn swap(
        &mut self,
        writer: &mut dyn RowWriter,
        name: &str,
        shadow: &str,
        retain_as: Option<&str>,
    ) -> Result<()> {
        // Another view may have evolved since this one was planned.
        if self.depends_on(&self.list[self.position(shadow)?], name) {
            return Err(Error::input(format!("view {name} would read itself, by way of another view")));
        }
        let mut new = self.list.remove(self.position(shadow)?);
        let index = self.position(name)?;
        let mut old = self.list.remove(index);
        let name = old.name.clone();
        match retain_as.filter(|_| old.state == ViewState::Live && old.is_intact(writer.connection())) {
            Some(retain_as) => {
                old.rename(writer, retain_as)?;
                self.list.push(old);
            }
            None => old.drop(writer)?,
        }
        new.rename(writer, &name)?;
        let after_inputs = self.list.iter().rposition(|other| new.reads(&other.name)).map_or(0, |index| index + 1);
        self.list.insert(index.max(after_inputs), new);
        self.table_reloaded(&name);
        self.write(writer)
    }

    fn depends_on(&self, view: &View, name: &str) -> bool {
        view.reads(name) || self.list.iter().any(|other| view.reads(&other.name) && self.depends_on(other, name))
    }

    fn position(&self, name: &str) -> Result<usize> {
        let position = self.list.iter().position(|view| view.is_named(name));
        position.ok_or_else(|| Error::input(format!("view {name} was dropped")))
    }
}
