//! Creates, drops, describes and replaces materialized views.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::backfill::Backfill;
use super::catalog;
use super::histories::with_histories;
use super::materialized_views::{MaterializedViews, pending_delta};
use super::step::StepState;
use super::view::{OwnTable, View, ViewRequest, ViewState};
use crate::plan::float_sum::is_float;
use crate::plan::statements::verification_query;
use crate::plan::step_plan::Class;
use crate::view_plan::ViewPlan;
use maniac_base::Version;
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, Tables, VIEWS_TABLE};
use maniac_model::sql::{Joined, Name, Sql, ident, sql};
use maniac_sink::{Connection, Sink, Target};

/// The status of a materialized view, as shown to users.
#[derive(Clone, Debug, PartialEq)]
pub struct MaterializedView {
    /// The name in the mirror's schema.
    pub name: Name,
    /// The query as the user wrote it.
    pub sql: String,
    /// The maintenance class, or `None` if the query has no plan.
    pub class: Option<Class>,
    /// The reason why the view has that class, or why it has stopped.
    pub reason: String,
    /// True if the view is being maintained.
    pub is_live: bool,
    /// True if the view has failed, as opposed to waiting for a rebuild.
    pub has_stopped: bool,
    /// The query with qualified table names. Empty if it has no plan.
    pub query: Sql,
    /// The refresh interval, used if the view cannot be maintained incrementally.
    pub refresh: Option<Duration>,
    /// True if the view is never computed in a transaction of the mirror.
    pub is_deferred: bool,
    /// The partition keys of the view's table in a lake.
    pub partition_by: Vec<String>,
    /// True for a deferred view whose present query has not run yet.
    pub is_awaiting_rows: bool,
    /// The version of the rows, if that may be older than the mirror's.
    pub version: Option<Version>,
    /// The start of the last completed computation in this process.
    pub computed_at: Option<Instant>,
    /// The error of the last refresh, if that has failed.
    pub refresh_error: Option<String>,
    /// How often a step has applied a delta, since the view was built or attached.
    pub incremental_updates: u64,
    /// How often a step was recomputed instead.
    pub recomputations: u64,
    /// The floating-point columns that may hold sums, whose last digits can differ from DuckDB's.
    pub approximate_columns: Vec<Name>,
    /// The columns that are compared as texts, because DuckDB takes 30 days for one month.
    pub interval_columns: Vec<Name>,
    /// The columns that identify a row: those of a group, or else all.
    pub key_columns: Vec<Name>,
}

impl MaterializedView {
    /// Returns true if the view has the query and the options of a request.
    pub fn is_defined_by(&self, request: &ViewRequest<'_>) -> bool {
        self.sql == request.sql
            && self.refresh == request.refresh
            && self.is_deferred == request.is_deferred
            && self.partition_by == request.partition_by
    }

    /// Returns the expression by which two values of a column are compared.
    pub fn comparable(&self, name: &Name) -> Sql {
        if self.approximate_columns.contains(name) {
            // The factor moves the rounding boundaries of FLOAT away from round decimal numbers.
            sql!("TRY_CAST(round({}, 9) * pi() AS FLOAT)", ident(name))
        } else if self.interval_columns.contains(name) {
            sql!("{}::VARCHAR", ident(name))
        } else {
            ident(name)
        }
    }

    /// Recomputes the view, and returns the numbers of its stored, missing and extra rows.
    ///
    /// # Errors
    /// Fails if the view or its tables cannot be read.
    pub fn compare(&self, session: &Session, target: &Target) -> Result<[i64; 3]> {
        let mut row = Row::from(session.query(&self.comparison(target))?.concat());
        let stored = row.get()?;
        let missing = row.get()?;
        let extra = row.get()?;
        Ok([stored, missing, extra])
    }

    /// Returns the query for the three numbers of [`Self::compare`], as texts in one row.
    pub fn comparison(&self, target: &Target) -> Sql {
        let inexact = self
            .approximate_columns
            .iter()
            .chain(&self.interval_columns);
        let replaced = inexact
            .map(|name| sql!("{} AS {}", self.comparable(name), ident(name)))
            .joined(", ");
        let columns = if replaced.is_empty() {
            Sql::new("*")
        } else {
            sql!("* REPLACE ({replaced})")
        };
        let stored = sql!("(SELECT {columns} FROM {})", target.table(&self.name));
        let computed = sql!("(SELECT {columns} FROM ({}))", self.query);
        // Use one statement, so that all counts see the same version.
        let counted = |from: &Sql| sql!("(SELECT count(*) FROM {from})");
        let counts = [
            counted(&stored),
            counted(&sql!("({computed} EXCEPT ALL {stored})")),
            counted(&sql!("({stored} EXCEPT ALL {computed})")),
        ];

        let counts = counts
            .map(|count| sql!("{count}::VARCHAR"))
            .iter()
            .joined(", ");
        sql!("SELECT {counts}")
    }
}

/// The progress of a shadow view, which is built to replace another view.
pub enum Readiness {
    /// The backfill has read about this many rows of the current step's first table.
    Filling(u64),
    /// The backfill is complete. This query returns `true` if the rows are correct.
    Filled(Sql),
    /// The view has stopped for this reason.
    Stopped(String),
}

impl MaterializedViews {
    /// Returns the status of every view except shadows and retained old versions.
    pub fn statuses(&self, target: &Target) -> Vec<MaterializedView> {
        self.list
            .iter()
            .filter(|view| !view.is_shadow_or_old())
            .map(|view| self.view_status(view, target))
            .collect()
    }

    fn view_status(&self, view: &View, target: &Target) -> MaterializedView {
        let plan = view.plan.as_ref().map(|plan| &plan.definition);
        let reason = match &view.state {
            ViewState::Failed(reason) | ViewState::Stopped(reason) => reason.clone(),
            _ => plan.map_or(String::new(), |plan| plan.reason.clone()),
        };

        // DuckDB's threads add the values of a large group in no fixed order, so a sum that DuckDB
        // computes can differ between runs. Such columns are compared only approximately.
        // `Class::Whole` without keys is a step whose only group DuckDB recomputes for each change.
        let may_round = |step: &StepState| {
            step.plan.has_float_sums()
                || step.plan.has_varying_average()
                || (step.plan.row_key.is_some() && step.plan.is_aggregated())
                || (step.plan.class == Class::Whole && step.plan.keys().is_empty())
        };
        let has_float_sums = view.reads_clock() || view.steps.iter().any(may_round);
        let approximate_columns = match plan {
            Some(plan) if has_float_sums => plan
                .columns
                .iter()
                .filter(|column| is_float(&column.data_type))
                .map(|column| column.name.clone())
                .collect(),
            _ => Vec::new(),
        };

        let columns = plan.iter().flat_map(|plan| &plan.columns);
        let intervals = columns.filter(|column| column.has_intervals());
        let interval_columns = intervals.map(|column| column.name.clone()).collect();

        MaterializedView {
            name: view.name.clone(),
            sql: view.sql.clone(),
            class: plan.map(|plan| plan.class),
            reason,
            is_live: view.state == ViewState::Live,
            has_stopped: matches!(view.state, ViewState::Failed(_) | ViewState::Stopped(_))
                && !view.is_shadow_or_old(),
            query: plan.map_or(Sql::default(), |plan| plan.query(target)),
            refresh: view.refresh,
            is_deferred: view.is_deferred,
            partition_by: view.partition_by.clone(),
            is_awaiting_rows: view.is_awaiting_rows(),
            version: self.version_of(view),
            computed_at: view.computed_at,
            refresh_error: view.refresh_error.clone(),
            incremental_updates: view.steps.iter().map(|step| step.incremental_updates).sum(),
            recomputations: view.steps.iter().map(|step| step.recomputations).sum(),
            approximate_columns,
            interval_columns,
            key_columns: view
                .plan
                .as_ref()
                .map_or(Vec::new(), |plan| plan.key_columns()),
        }
    }

    /// Schedules the rebuild of a view.
    pub fn request_rebuild(&mut self, name: &str) {
        for view in self.list.iter_mut().filter(|view| view.is_named(name)) {
            view.state = ViewState::NeedsRebuild;
        }
    }

    /// Plans a view without creating it.
    ///
    /// # Errors
    /// Returns [`Error::Input`] with the reason if the query cannot be maintained.
    pub fn plan(
        &self,
        connection: &Connection,
        tables: &Tables,
        request: &ViewRequest<'_>,
    ) -> Result<ViewPlan> {
        self.resolver
            .plan_request(&self.list, connection, tables, request)
            .map_err(|error| {
                // An error that is not final rules out only incremental maintenance.
                let hint = if error.is_final {
                    ""
                } else {
                    ". With refresh := '1 minute' the view is recomputed at that interval"
                };
                Error::input(format!(
                    "view {}: {}{hint}",
                    request.name,
                    error.message(request.sql)
                ))
            })
    }

    /// Adds a view or replaces its query. [`Self::finish`] then computes its rows.
    ///
    /// # Errors
    /// Fails if the table of view definitions cannot be created.
    pub fn add(
        &mut self,
        sink: &mut Sink,
        request: &ViewRequest<'_>,
        plan: ViewPlan,
    ) -> Result<()> {
        if !sink.connection().has_table(VIEWS_TABLE) {
            let Connection {
                session, target, ..
            } = sink.connection();
            catalog::create(session, target)?;
        }

        let old_index = self
            .list
            .iter()
            .position(|view| view.is_named(request.name));
        let mut view = match old_index {
            Some(index) => self.list.remove(index),
            None => View::new(request.name),
        };
        view.sql = request.sql.to_string();
        view.refresh = request.refresh;
        view.is_deferred = request.is_deferred;
        view.partition_by = request.partition_by.to_vec();
        // Other views need new plans only if they may read this one: if it existed before, or if
        // one of them has stopped and may have been waiting for it.
        self.needs_replan |= old_index.is_some() || self.has_stopped();
        view.plan = Some(Arc::new(plan));
        view.state = ViewState::NeedsRebuild;
        self.insert(old_index.unwrap_or(self.list.len()), view);
        Ok(())
    }

    /// Inserts a view at `index`, and moves the later views that it depends on before it. All other
    /// views stay after it, because a stopped one has no plan that says what it reads.
    fn insert(&mut self, index: usize, view: View) {
        let mut needed = vec![view];
        let mut others = Vec::new();
        for later in self.list.split_off(index).into_iter().rev() {
            if needed.iter().any(|reader| reader.reads(&later.name)) {
                needed.push(later)
            } else {
                others.push(later)
            }
        }
        self.list.extend(others.into_iter().chain(needed).rev());
    }

    /// Returns true if a view has this name, ignoring case.
    pub fn contains(&self, name: &str) -> bool {
        self.list.iter().any(|view| view.is_named(name))
    }

    /// Returns true if the requested view already exists, is live and can be read.
    pub fn is_current(&self, sink: &Sink, request: &ViewRequest<'_>) -> bool {
        let has_same_definition = |view: &View| {
            view.is_named(request.name)
                && *request
                    == ViewRequest {
                        name: request.name,
                        ..view.request()
                    }
        };
        self.list.iter().any(|view| {
            has_same_definition(view)
                && view.state == ViewState::Live
                && (view.is_awaiting_rows() || view.is_intact(sink))
        })
    }

    /// Drops a view in the current transaction. Returns false if it does not exist.
    ///
    /// # Errors
    /// Fails if another view reads it, or if a statement fails.
    pub fn remove(&mut self, sink: &mut Sink, name: &str) -> Result<bool> {
        let Some(index) = self.list.iter().position(|view| view.is_named(name)) else {
            return Ok(false);
        };
        let stored_name = &self.list[index].name;
        if let Some(reader) = self.list.iter().find(|reader| reader.reads(stored_name)) {
            return Err(Error::input(format!(
                "view {} reads {name}: drop that one first",
                reader.name
            )));
        }
        self.list.remove(index).drop(sink)?;
        self.write(sink)?;
        Ok(true)
    }

    /// Returns the progress of the shadow view `name`.
    pub fn readiness(&self, target: &Target, name: &str) -> Readiness {
        match self.list.iter().find(|view| view.is_named(name)) {
            Some(View {
                state: ViewState::Stopped(reason) | ViewState::Failed(reason),
                ..
            }) => Readiness::Stopped(reason.clone()),
            Some(view) if view.state == ViewState::Live && view.is_complete() => {
                // Each query compares a step's stored rows with a recomputation, by a count and a
                // checksum.
                let checks = view.steps.iter().map(|step| {
                    sql!(
                        "({}) = 'true'",
                        verification_query(target, &step.name, &step.plan)
                    )
                });
                Readiness::Filled(sql!("SELECT ({})::VARCHAR", checks.joined(" AND ")))
            }
            Some(view) => Readiness::Filling(
                view.steps
                    .last()
                    .and_then(|step| step.backfill.as_ref())
                    .map_or(0, Backfill::rows_read),
            ),
            None => Readiness::Stopped("it was dropped".to_string()),
        }
    }

    /// Stages the next slice of a shadow view. [`Self::finish`] then applies it.
    ///
    /// # Errors
    /// Fails if the view was dropped, or if a statement fails.
    pub fn backfill_slice(&mut self, sink: &mut Sink, tables: &Tables, name: &str) -> Result<()> {
        let index = self.position(name)?;
        let view = &self.list[index];
        if view.state != ViewState::Live || view.is_complete() {
            return Ok(());
        }
        // If the last step is complete, go on to create the next one.
        let Some(StepState {
            plan,
            backfill: Some(mut slices),
            ..
        }) = view.steps.last().cloned()
        else {
            // The step gets a new table, and has no precomputed rows.
            return self.list[index].create_steps(sink, None, OwnTable::New);
        };

        let connection = sink.connection();
        let last = view.steps.len() - 1;
        if !slices.has_begun() {
            let tables = with_histories(connection, tables);
            slices = Backfill::sample(connection, &plan, &|name| {
                self.backfill_input(view, &tables, name)
            })?;
        }

        // The slice's rows become the step's pending delta, as if they had just been inserted.
        let rows = slices.next_plan(&plan).rows(&connection.target);
        connection.session.run(&sql!(
            "CREATE OR REPLACE TEMP TABLE {} AS {rows}",
            pending_delta(index, last)
        ))?;
        let step = &mut self.list[index].steps[last];
        step.backfill = slices.advance();
        step.has_changes = true;
        Ok(())
    }

    /// Describes an input of one of the steps of `view`: a table, another view or an earlier step.
    fn backfill_input(
        &self,
        view: &View,
        tables: &[Arc<MirrorTable>],
        name: &str,
    ) -> Option<MirrorTable> {
        if let Some(table) = tables.iter().find(|table| table.name == name) {
            return Some((**table).clone());
        }
        if let Ok(index) = self.position(name)
            && let Some(plan) = &self.list[index].plan
        {
            return Some(plan.as_table(name));
        }
        let step = view.steps.iter().find(|step| step.name == name)?;
        Some(step.plan.as_table(name))
    }

    /// Replaces the view `name` with `shadow`, and retains the old view as `retain_as`. The caller
    /// must then call [`Self::finish`].
    ///
    /// # Errors
    /// Fails if either view was dropped, if the result has a cycle, or if a statement fails.
    pub fn swap(
        &mut self,
        sink: &mut Sink,
        name: &str,
        shadow: &str,
        retain_as: Option<&str>,
    ) -> Result<()> {
        // Another view may have evolved since this one was planned, so check again for a cycle.
        if self.depends_on(&self.list[self.position(shadow)?], name) {
            return Err(Error::input(format!(
                "view {name} would read itself, by way of another view"
            )));
        }

        let mut new = self.list.remove(self.position(shadow)?);
        let index = self.position(name)?;
        let mut old = self.list.remove(index);
        let name = old.name.clone();
        // Only a working view is worth retaining.
        if let Some(retain_as) = retain_as
            && old.state == ViewState::Live
            && old.is_intact(sink)
        {
            old.rename(sink, retain_as)?;
            self.list.push(old);
        } else {
            old.drop(sink)?;
        }
        new.rename(sink, &name)?;
        self.insert(index, new);
        // The views that read this name now have another input, and must be rebuilt.
        self.table_reloaded(&name);
        self.write(sink)
    }

    /// Returns true if `view` reads `name`, directly or through other views.
    fn depends_on(&self, view: &View, name: &str) -> bool {
        view.reads(name)
            || self
                .list
                .iter()
                .any(|other| view.reads(&other.name) && self.depends_on(other, name))
    }

    fn position(&self, name: &str) -> Result<usize> {
        let position = self.list.iter().position(|view| view.is_named(name));
        position.ok_or_else(|| Error::input(format!("view {name} was dropped")))
    }
}
