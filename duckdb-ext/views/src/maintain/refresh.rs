//! Recomputes refreshed and deferred views without delaying the mirror.
//!
//! The query runs on another connection, in a snapshot taken between two batches. It leaves its
//! difference from the stored rows in an in-memory database, and the mirror's thread applies that
//! in a short transaction of its own.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::freshness::{Freshness, OverdueRefresh};
use super::materialized_views::{MaterializedViews, pending_delta};
use super::view::{View, ViewState};
use crate::plan::column::Column;
use maniac_base::Version;
use maniac_duckdb_host::BackgroundStatement;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Tables, VIEWS_TABLE};
use maniac_model::sql::{Joined, Name, Sql, literal, sql};
use maniac_sink::{Connection, Sink};

/// The refresh interval of a deferred view that has none, and the delay after a transient error.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the mirror checks whether a query has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Each running query takes a connection from a fixed pool.
const MAX_RUNNING: usize = 3;
/// The in-memory database that holds the results.
const DATABASE: &str = "_maniac_refreshes";

/// The running refreshes of one mirror.
#[derive(Default)]
pub struct Refreshes(Vec<Refresh>);

/// One run of a view's query.
pub struct Refresh {
    view: Name,
    started: Instant,
    version: Version,
    /// The table that receives the result.
    result: Sql,
    /// True if the result has weighted changes, and false if it has all rows.
    is_delta: bool,
    statement: BackgroundStatement,
}

impl Refreshes {
    /// Returns the time until [`Self::start_due`] or [`Self::take_finished`] has work to do.
    pub fn next_due(&self, views: &MaterializedViews) -> Option<Duration> {
        // A refresh without a position belongs to a view that was dropped or rebuilt, and is
        // cancelled.
        let is_over = |refresh: &Refresh| {
            refresh.statement.is_finished() || refresh.position(views).is_none()
        };
        let running = self.0.iter().map(|refresh| {
            if is_over(refresh) {
                Duration::ZERO
            } else {
                POLL_INTERVAL
            }
        });
        if self.0.len() >= MAX_RUNNING {
            return running.min();
        }
        let waiting = views
            .list
            .iter()
            .filter_map(|view| time_to_refresh(views, view));
        running.chain(waiting).min()
    }

    /// Starts the refreshes that are due. Call this outside a transaction, when the mirror shows
    /// `version`.
    pub fn start_due(
        &mut self,
        views: &mut MaterializedViews,
        connection: &Connection,
        version: Version,
    ) {
        for index in 0..views.list.len() {
            if self.0.len() == MAX_RUNNING
                || time_to_refresh(views, &views.list[index]) != Some(Duration::ZERO)
            {
                continue;
            }
            // A view over stale views is only as new as the oldest of them.
            let version = views.input_version(&views.list[index]).unwrap_or(version);
            let view = &mut views.list[index];
            match Refresh::start(view, connection, version) {
                Ok(refresh) => {
                    view.freshness.is_stale = false;
                    view.freshness.running_since = Some(refresh.started);
                    view.overdue = view.overdue.and(Some(OverdueRefresh::Running));
                    self.0.push(refresh);
                }
                Err(error) => {
                    tracing::warn!(view = view.name.as_str(), kind = ?error.kind(), "could not start the refresh of a view");
                    view.freshness.next = Instant::now() + DEFAULT_INTERVAL;
                    view.overdue = None;
                    view.refresh_error = Some(error.summary());
                }
            }
        }
    }

    /// Cancels the refreshes of views that were dropped or rebuilt, and returns a finished one.
    pub fn take_finished(&mut self, views: &MaterializedViews) -> Option<Refresh> {
        self.0.retain(|refresh| refresh.position(views).is_some());
        let index = self
            .0
            .iter()
            .position(|refresh| refresh.statement.is_finished())?;
        Some(self.0.remove(index))
    }
}

impl MaterializedViews {
    /// Makes the refresh of a view due now, unless its rows are current. Returns true if it does.
    pub fn request_refresh(&mut self, name: &str) -> bool {
        let Some(view) = self.list.iter_mut().find(|view| view.is_named(name)) else {
            return false;
        };
        if !is_behind(view) {
            return false;
        }
        view.freshness = Freshness::stale(view.freshness.version, Duration::ZERO);
        true
    }

    /// Makes the refresh of each view overdue whose rows may not be those of `version`, and of each
    /// view that reads one. They then run in the order of their dependencies.
    ///
    /// The age of stored rows is unknown. If they waited for a whole interval, a program that runs
    /// for less than that would never refresh them.
    pub fn request_overdue_refreshes(&mut self, version: Version) {
        for index in 0..self.list.len() {
            let view = &self.list[index];
            let may_differ = view.is_volatile() || view.freshness.version != Some(version);
            let is_overdue = (is_behind(view) && may_differ) || self.reads_overdue_view(view);
            if is_overdue && view.is_whole() && view.stores_rows() {
                self.list[index].overdue = Some(OverdueRefresh::Waiting);
            }
        }
    }

    /// Returns true until those refreshes have ended, successfully or not.
    pub fn has_overdue_refresh(&self) -> bool {
        self.list.iter().any(is_overdue)
    }

    /// Returns true if a view depends on one whose overdue refresh has not ended.
    fn reads_overdue_view(&self, reader: &View) -> bool {
        // A view reads only earlier ones, so one pass finds all that are affected.
        let mut affected: Vec<&str> = Vec::new();
        for view in self.list.iter().take_while(|view| view.name != reader.name) {
            if is_overdue(view) || affected.iter().any(|name| view.reads(name)) {
                affected.push(&view.name);
            }
        }
        affected.iter().any(|name| reader.reads(name))
    }
}

fn is_overdue(view: &View) -> bool {
    view.overdue.is_some() && view.state == ViewState::Live && is_behind(view)
}

/// Returns true for a refreshed view whose rows may be old. Incremental and plain views have no
/// refreshes.
fn is_behind(view: &View) -> bool {
    view.is_whole() && view.stores_rows() && !view.freshness.is_current()
}

/// Returns a statement that fails unless `query` still has the planned columns. Nothing else
/// reports the schema change of a table outside the mirror.
fn check_columns(query: &Sql, columns: &[Column]) -> Sql {
    let planned = columns.iter().map(|column| {
        sql!(
            "[{}, {}]",
            literal(&column.name),
            literal(&column.data_type)
        )
    });
    sql!(
        "SELECT CASE WHEN list([column_name, column_type]) <> [{}] THEN error('its columns have changed') END \
         FROM (DESCRIBE {query})",
        planned.joined(", ")
    )
}

/// Returns the time until a view is refreshed, unless it is current or cannot be computed yet.
fn time_to_refresh(views: &MaterializedViews, view: &View) -> Option<Duration> {
    let Freshness {
        is_stale,
        running_since,
        next,
        ..
    } = view.freshness;
    let needs_refresh = view.state == ViewState::Live
        && view.is_whole()
        && view.stores_rows()
        && is_stale
        && running_since.is_none();
    if !needs_refresh {
        return None;
    }
    // A deferred input has no rows to read until its own first refresh.
    let lacks_input = views
        .list
        .iter()
        .any(|input| input.is_awaiting_rows() && view.reads(&input.name));
    if lacks_input {
        return None;
    }
    match view.overdue {
        Some(_) if views.reads_overdue_view(view) => None,
        Some(_) => Some(Duration::ZERO),
        None => Some(next.saturating_duration_since(Instant::now())),
    }
}

impl Refresh {
    /// Starts the query of `view` on another connection, in a snapshot that shows `version`.
    fn start(view: &View, connection: &Connection, version: Version) -> Result<Refresh> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let Connection {
            session, target, ..
        } = connection;

        // Build the query, which yields either all rows or their difference from the stored ones.
        let plan = view
            .plan
            .as_ref()
            .ok_or_else(|| Error::input("the view has no plan"))?;
        // A difference needs stored rows to compare with. `replaces_all` rules it out if it would
        // lose their order or a collation.
        let is_delta = !plan.replaces_all && !view.is_awaiting_rows();
        let mut query = plan.definition.query(target);
        let mut statements = Vec::new();
        if plan.is_volatile {
            statements.push(check_columns(&query, &plan.definition.columns));
        }
        if is_delta {
            // Count new rows as 1 and stored rows as -1, and keep those that do not cancel.
            let columns = (0..plan.definition.columns.len())
                .map(|index| sql!("r{index}"))
                .joined(", ");
            query = sql!(
                "SELECT {columns}, CAST(sum(w) AS BIGINT) AS w FROM (SELECT *, 1 FROM ({query}) UNION ALL SELECT *, -1 FROM {}) \
                 AS rows({columns}, w) GROUP BY {columns} HAVING sum(w) <> 0",
                target.table(&view.name)
            );
        }

        let session = session
            .another()
            .ok_or_else(|| Error::input("all of maniac's connections are in use"))?;
        // DuckDB 1.4 cannot hide a database, so attach it visibly if the first attempt fails.
        let attach = sql!("ATTACH IF NOT EXISTS ':memory:' AS {DATABASE}");
        if session.run(&sql!("{attach} (HIDDEN true)")).is_err() {
            session.run(&attach)?;
        }

        session.run("BEGIN")?;
        // The first read of a database fixes the snapshot, so read now, before the next batch.
        let first_read = session.value(&sql!(
            "SELECT max(view_name) FROM {}",
            target.table(VIEWS_TABLE)
        ));
        if let Err(error) = first_read {
            let _ = session.run("ROLLBACK");
            return Err(error);
        }

        let result = sql!(
            "{DATABASE}.main.result_{}",
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        statements.push(sql!("CREATE TABLE {result} AS {query}"));
        let cleanup = sql!("DROP TABLE IF EXISTS {result}");
        let statement = BackgroundStatement::start(session, statements, cleanup)?;
        Ok(Refresh {
            view: view.name.clone(),
            started: Instant::now(),
            version,
            result,
            is_delta,
            statement,
        })
    }

    /// Returns the name of the view.
    pub fn view(&self) -> &str {
        &self.view
    }

    /// Returns the index of the view, unless it has been dropped, stopped or rebuilt meanwhile.
    fn position(&self, views: &MaterializedViews) -> Option<usize> {
        views.list.iter().position(|view| {
            view.name == self.view
                && view.freshness.running_since == Some(self.started)
                && view.state == ViewState::Live
        })
    }

    /// Returns the error of the query, once.
    ///
    /// # Errors
    /// Fails if the query has failed.
    pub fn outcome(&self) -> Result<()> {
        match self.statement.take_error() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Stages the result in the current transaction. The caller must then call
    /// [`MaterializedViews::finish`] and [`MaterializedViews::write`].
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn apply(&self, views: &mut MaterializedViews, sink: &mut Sink) -> Result<()> {
        // The view may have been dropped, replaced or stopped while its query ran.
        let Some(index) = self.position(views) else {
            return Ok(());
        };
        let view = &mut views.list[index];
        // The pause keeps a slow view from using the processor more than half of the time.
        let pause = view
            .refresh
            .unwrap_or(DEFAULT_INTERVAL)
            .max(self.started.elapsed());
        // An input may have changed again while the query ran.
        let is_stale = view.freshness.is_stale || view.is_volatile();
        view.freshness = Freshness {
            is_stale,
            ..Freshness::fresh(Some(self.version), pause)
        };
        view.computed_at = Some(self.started);
        view.refresh_error = None;
        // A refresh that began earlier has read older rows, and does not count.
        view.overdue
            .take_if(|overdue| *overdue == OverdueRefresh::Running);

        // A difference becomes the pending delta of the view's only step.
        if self.is_delta
            && let Some(step) = view.steps.first_mut()
        {
            step.has_changes = true;
            step.has_removed = true;
            let stage = sql!(
                "CREATE OR REPLACE TEMP TABLE {} AS FROM {}",
                pending_delta(index, 0),
                self.result
            );
            sink.connection().session.run(&stage)?;
            return Ok(());
        }
        // Otherwise the table is replaced, and the views that read it are rebuilt.
        view.create(sink, Some(&sql!("FROM {}", self.result)))?;
        views.table_reloaded(&self.view);
        Ok(())
    }

    /// Records that the query or its transaction has failed. The view stops, unless a retry or a
    /// new plan may succeed.
    pub fn fail(
        &self,
        views: &mut MaterializedViews,
        connection: &Connection,
        tables: &Tables,
        error: &Error,
    ) {
        let Some(index) = views.list.iter().position(|view| view.name == self.view) else {
            return;
        };
        let failed_plan = views.list[index].plan.clone();
        if views.list[index].is_volatile() {
            // The columns of an outside table may have changed, which gives the view another plan.
            views.resolver.replan(&mut views.list, connection, tables);
        }
        let view = &mut views.list[index];
        view.freshness = Freshness::stale(view.freshness.version, DEFAULT_INTERVAL);
        view.refresh_error = Some(error.summary());
        view.overdue
            .take_if(|overdue| *overdue == OverdueRefresh::Running);
        if !view.may_retry(error) && view.plan == failed_plan {
            view.state = ViewState::Failed(error.summary());
        }
    }
}
