//! One connection to the database: statements, text results, row counts.
//!
//! A statement is prepared into a [`Statement`], started as a [`Pending`], and finished into a
//! [`ResultGuard`].

#![allow(unsafe_code)]

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ffi::{CStr, CString, c_char};
use std::marker::PhantomData;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{mem, ptr, thread};

use libduckdb_sys as ffi;

use super::activity::{Activity, ActivityGuard};
use super::catalog_cache::{CatalogCache, TextRow};
use super::ddl_guard::{DdlGuard, GuardSlot};
use super::error::{database_error, internal_error};
use super::exit;
use super::handles::{Handle, HandleRegistry};
use super::internals::References;
use super::owned::{Query, Statement};
use maniac_model::error::{DatabaseCause, Error, ErrorClass, Result};
use maniac_model::sql::{AsSql, Sql, SqlPart, sql};

/// The only statement that may start while the process exits.
const ROLLBACK: &str = "ROLLBACK";

/// The bounds of the polling interval while another thread runs a statement's last task. The
/// interval grows, because that thread may wait for a network.
const MIN_TASK_PAUSE: Duration = Duration::from_micros(20);
const MAX_TASK_PAUSE: Duration = Duration::from_millis(2);

/// The maximum number of cached plans per session.
const PLANS: usize = 256;
/// A cached statement is prepared again after this many runs. After any catalog change, DuckDB
/// replans it on every run without caching the new plan.
const RUNS_PER_PLAN: u32 = 100;

/// A statement that `run_recurring` has prepared.
struct CachedPlan {
    statement: Statement,
    runs: u32,
}

/// A setting that each of the extension's connections must have.
pub(crate) struct FixedSetting {
    pub name: &'static str,
    pub statement: Sql,
    /// The value as DuckDB shows it.
    pub shown: Option<String>,
}

/// One of the extension's connections. One thread uses it at a time.
///
/// Methods that run a statement return [`Error::Database`] if DuckDB fails it or the process is
/// exiting.
pub struct Session {
    connection: ffi::duckdb_connection,
    is_leaked: Cell<bool>,
    handles: Arc<HandleRegistry>,
    /// The handle numbers that `register_reusable` recycles.
    numbers: RefCell<Vec<i64>>,
    /// The cached plans, by the text of their statement.
    plans: RefCell<HashMap<String, CachedPlan>>,
    /// The checks around the current transaction's DDL statements. After a failed one, it refuses
    /// every statement but ROLLBACK.
    guard: GuardSlot<Session>,
    pub(super) catalog_cache: Option<CatalogCache>,
    /// The location of the instance's reference count, if it has been found.
    pub(super) references: Option<References>,
    pub(super) activity: Arc<Activity>,
    /// The settings to apply before the first use.
    pub(super) pending_settings: Option<Arc<[FixedSetting]>>,
}

// SAFETY: DuckDB's connections may move between threads; `Session` is not `Sync`, so that two never
// use one at once.
unsafe impl Send for Session {}

impl Session {
    /// Keeps the connection open when the session is dropped.
    pub fn leak_connection(&self) {
        self.is_leaked.set(true);
    }

    /// Wraps a connection.
    ///
    /// # Safety
    /// `connection` is open and has no other owner. The session closes it.
    pub unsafe fn adopt(
        connection: ffi::duckdb_connection,
        handles: Arc<HandleRegistry>,
    ) -> Session {
        Session {
            connection,
            is_leaked: Cell::new(false),
            handles,
            numbers: RefCell::default(),
            plans: RefCell::default(),
            guard: GuardSlot::new(),
            catalog_cache: None,
            references: None,
            activity: Arc::default(),
            pending_settings: None,
        }
    }

    /// Returns how many connections and handles keep the database instance alive, if that is known.
    pub fn instance_references(&self) -> Option<usize> {
        // SAFETY: the session's connection is open.
        self.references
            .map(|references| unsafe { references.count() })
    }

    /// Returns the object through which other threads observe and interrupt this session.
    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Publishes `label` as the session's activity until the guard is dropped.
    pub fn announce(&self, label: &str) -> ActivityGuard {
        // SAFETY: the session ends its activity before it closes the connection.
        unsafe { self.activity.begin(label, self.connection) }
    }

    /// Changes a setting of this session.
    ///
    /// # Errors
    /// Fails if `lock_configuration` forbids the change. The message says how to allow it.
    pub fn set(&self, name: &'static str, value: impl SqlPart) -> Result<()> {
        match self.run(&sql!("SET SESSION {name} = {value}")) {
            Ok(_) => Ok(()),
            Err(error) if error.database_cause() == Some(&DatabaseCause::ConfigurationLocked) => {
                Err(Error::input(format!(
                    "the mirror must change {name} on its own connection: before you set lock_configuration, run \
                     SET allowed_configs = ['ducklake_max_retry_count', 'default_order']"
                )))
            }
            Err(error) => Err(error),
        }
    }

    /// Registers an object so that statements of this instance can refer to it.
    pub fn register(&self, value: Arc<dyn Any + Send + Sync>) -> Handle {
        Handle::new(&self.handles, value)
    }

    /// Like `register`, but recycles handle numbers, so that statement texts repeat and their plans
    /// can be cached. Statements that use the handle must finish before it is dropped.
    pub fn register_reusable(&self, value: Arc<dyn Any + Send + Sync>) -> Handle {
        Handle::reusing(&self.handles, &mut self.numbers.borrow_mut(), value)
    }

    /// The handles of the session's instance.
    pub(super) fn handles(&self) -> &Arc<HandleRegistry> {
        &self.handles
    }

    /// The connection, for calls in this crate; valid as long as the session.
    pub(super) fn raw(&self) -> ffi::duckdb_connection {
        self.connection
    }

    /// Runs one statement and returns the number of changed rows.
    ///
    /// # Errors
    /// Returns DuckDB's error.
    pub fn run(&self, sql: impl AsSql) -> Result<u64> {
        Ok(self.execute(sql)?.rows_changed())
    }

    /// Runs one statement, and interrupts it once `is_cancelled` returns true. Another thread calls
    /// `is_cancelled` every few milliseconds.
    ///
    /// # Errors
    /// Returns DuckDB's error, which is an interrupt error after a cancellation.
    pub fn run_cancellable(
        &self,
        sql: impl AsSql,
        is_cancelled: &(dyn Fn() -> bool + Sync),
    ) -> Result<u64> {
        const POLL_INTERVAL: Duration = Duration::from_millis(2);
        // A private activity lets the polling thread interrupt the connection, and leaves the
        // session's announced one as it is. It needs no label, since nothing else sees it.
        let activity = Arc::<Activity>::default();
        // SAFETY: the guard ends the activity before this method returns.
        let _running = unsafe { activity.begin("", self.connection) };
        thread::scope(|scope| {
            // The sender is dropped when the statement returns, which ends the polling thread.
            let (_pending, done) = mpsc::channel::<()>();
            scope.spawn(move || {
                while done.recv_timeout(POLL_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                    activity.interrupt_if(|_, _| is_cancelled());
                }
            });
            self.run(sql)
        })
    }

    /// Like `run`, but caches the plan. It is meant for statements on native tables that recur in
    /// many batches.
    ///
    /// DuckDB prunes a plan by the statistics at planning time. The statement must therefore read
    /// columns only through the extension's functions, which are opaque to it
    /// (docs/design/mirrors.md#cached-plans).
    ///
    /// # Errors
    /// Returns DuckDB's error.
    pub fn run_recurring(&self, sql: impl AsSql) -> Result<u64> {
        let sql = sql.as_sql();
        refuse_at_exit(sql)?;
        // A cached plan bypasses `prepare`, which would check for an aborted transaction.
        self.guard.check(sql)?;

        // The plan is taken out of the cache, so that it is discarded if the statement fails.
        let cached = self.plans.borrow_mut().remove_entry(sql);
        let (text, mut plan) = match cached {
            Some(entry) => entry,
            None => {
                let statement = self.prepare(sql)?;
                (sql.to_string(), CachedPlan { statement, runs: 0 })
            }
        };
        let pending = Pending {
            query: plan.statement.start(sql)?,
            // The plan keeps its statement, so that it can be cached again.
            _statement: None,
            connection: Some(self.connection),
        };
        let changed = pending.finish(sql)?.rows_changed();

        // A full cache is emptied, and the statements that still recur fill it again.
        if self.plans.borrow().len() == PLANS {
            self.forget_plans();
        }
        // After `RUNS_PER_PLAN` runs, the plan is dropped, and the next run makes a new one.
        plan.runs += 1;
        if plan.runs < RUNS_PER_PLAN {
            self.plans.borrow_mut().insert(text, plan);
        }
        Ok(changed)
    }

    /// Clears the plan cache.
    pub fn forget_plans(&self) {
        self.plans.take();
    }

    /// Like `run`, for a statement that reads files. DuckDB would plan it twice, at preparation and
    /// at execution. An unused parameter avoids the first time.
    ///
    /// # Errors
    /// Returns DuckDB's error.
    pub fn run_on_files(&self, sql: impl AsSql) -> Result<u64> {
        let sql = sql.as_sql();
        let prepare = || {
            let statement = self.prepare(&format!("WITH _maniac_unused AS (SELECT $1) {sql}"))?;
            // SAFETY: the statement is valid. If binding fails, starting the statement fails too.
            unsafe { ffi::duckdb_bind_null(statement.0, 1) };
            Ok(statement)
        };
        Ok(self.start_with(sql, prepare)?.finish(sql)?.rows_changed())
    }

    /// Runs a query and returns its rows.
    ///
    /// # Errors
    /// Returns DuckDB's error, or an internal error if a column is not VARCHAR.
    pub fn query(&self, sql: impl AsSql) -> Result<Vec<TextRow>> {
        self.execute(sql)?.rows(sql.as_sql())
    }

    /// Runs a query to its end, and passes each row to `visit`.
    ///
    /// # Errors
    /// Fails like `query`, or with the error of `visit`.
    pub fn for_each_row(
        &self,
        sql: impl AsSql,
        visit: &mut dyn FnMut(TextRow) -> Result<()>,
    ) -> Result<()> {
        self.execute(sql)?.for_each_row(sql.as_sql(), visit)
    }

    /// Returns the first value of a query, or `None` if it has no row or the value is NULL.
    ///
    /// # Errors
    /// Fails like `query`.
    pub fn value(&self, sql: impl AsSql) -> Result<Option<String>> {
        self.query(sql).map(only_value)
    }

    /// Counts the rows of a FROM clause.
    ///
    /// # Errors
    /// Returns DuckDB's error.
    pub fn count(&self, from: &Sql) -> Result<u64> {
        self.value(&sql!("SELECT count(*)::VARCHAR FROM {from}"))?
            .unwrap_or_default()
            .parse()
            .map_err(Error::source)
    }

    /// Like `query`, for facts that attaching another mirror does not change. The result comes from
    /// the session's [`CatalogCache`], if it has one.
    ///
    /// # Errors
    /// Fails like `query`.
    pub fn catalog_query(&self, sql: impl AsSql) -> Result<Arc<[TextRow]>> {
        match &self.catalog_cache {
            Some(cache) => cache.get_or_run(sql.as_sql(), || self.query(sql)),
            None => self.query(sql).map(Arc::from),
        }
    }

    /// Returns the first value of a [`Session::catalog_query`].
    ///
    /// # Errors
    /// Fails like `query`.
    pub fn catalog_value(&self, sql: impl AsSql) -> Result<Option<String>> {
        self.catalog_query(sql)
            .map(|rows| only_value(rows.to_vec()))
    }

    /// Runs `work` in a transaction, which commits if it succeeds and is rolled back otherwise.
    ///
    /// # Errors
    /// Returns the error of `work`, or DuckDB's.
    pub fn in_transaction<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.run("BEGIN")?;
        let outcome = match work() {
            Ok(value) => self.run("COMMIT").map(|_| value),
            Err(error) => Err(error),
        };
        if outcome.is_err() {
            // ROLLBACK fails if the transaction has already ended, which is harmless.
            drop(self.run("ROLLBACK"));
        }
        // If the DDL guard has aborted the transaction, its error replaces the outcome, so that the
        // caller knows that it can try again.
        self.release_guard()?;
        outcome
    }

    /// Has `guard` check each DDL statement, until [`Session::release_guard`].
    pub fn guard_ddl(&self, guard: Box<dyn DdlGuard<Session>>) {
        // An error would concern the previous transaction, which has ended.
        drop(self.guard.replace(Some(guard)));
    }

    /// Returns true if the current transaction has a guard, and has run a DDL statement.
    pub fn has_guarded_ddl(&self) -> bool {
        self.guard.has_seen_ddl()
    }

    /// Drops the guard of a transaction that has ended.
    ///
    /// # Errors
    /// Fails with the cause `SchemaReloaded` if the guard has aborted the transaction.
    pub fn release_guard(&self) -> Result<()> {
        self.guard.replace(None)
    }

    /// Prepares a query for repeated execution.
    ///
    /// # Errors
    /// Returns DuckDB's error.
    pub fn prepared(&self, sql: &'static str) -> Result<Prepared<'_>> {
        Ok(Prepared {
            statement: self.prepare(sql)?,
            sql,
            session: PhantomData,
        })
    }

    /// Binds a statement without running it.
    ///
    /// # Errors
    /// Returns DuckDB's parser or binder error.
    pub fn bind(&self, sql: impl AsSql) -> Result<()> {
        let sql = sql.as_sql();
        self.prepare(sql)?;
        Ok(())
    }

    /// Runs a statement to its end, between the guard's checks if it is DDL.
    fn execute(&self, sql: impl AsSql) -> Result<ResultGuard> {
        self.guard
            .around(self, sql.as_sql(), || self.start(sql)?.finish(sql.as_sql()))
    }

    /// Starts a statement. DuckDB's workers may begin to run it at once.
    pub(super) fn start(&self, sql: impl AsSql) -> Result<Pending> {
        let sql = sql.as_sql();
        self.start_with(sql, || self.prepare(sql))
    }

    /// Starts the statement that `prepare` returns. `sql` is its text for errors.
    fn start_with(
        &self,
        sql: &str,
        prepare: impl FnOnce() -> Result<Statement>,
    ) -> Result<Pending> {
        // A rollback is neither refused nor interrupted while the process exits.
        let is_rollback = sql == ROLLBACK;
        if !is_rollback {
            refuse_at_exit(sql)?;
        }
        let statement = prepare()?;
        let connection = (!is_rollback).then_some(self.connection);
        Ok(Pending {
            query: statement.start(sql)?,
            _statement: Some(statement),
            connection,
        })
    }

    fn prepare(&self, sql: &str) -> Result<Statement> {
        refuse_if_forbidden(sql)?;
        // This fails if the DDL guard has aborted the transaction.
        self.guard.check(sql)?;
        self.activity.record_progress();
        let text =
            CString::new(sql).map_err(|_| statement_error(sql, "a statement holds a NUL byte"))?;
        let mut statement = Statement(ptr::null_mut());
        // SAFETY: the connection is open and the text ends with NUL. Dropping `statement` destroys
        // the prepared statement, which DuckDB allocates even if the call fails.
        unsafe {
            if ffi::duckdb_prepare(self.connection, text.as_ptr(), &mut statement.0)
                != ffi::duckdb_state_DuckDBSuccess
            {
                return Err(statement_error(
                    sql,
                    &reason(ffi::duckdb_prepare_error(statement.0)),
                ));
            }
        }
        Ok(statement)
    }
}

/// A prepared query.
pub struct Prepared<'s> {
    statement: Statement,
    sql: &'static str,
    session: PhantomData<&'s Session>,
}

impl Prepared<'_> {
    /// Returns the first value, or `None` if there is no row or the value is NULL.
    ///
    /// # Errors
    /// Fails like [`Session::query`].
    pub fn value(&self) -> Result<Option<String>> {
        // `self` keeps the statement. Without a connection, the query is not interrupted at exit.
        let pending = Pending {
            query: self.statement.start(self.sql)?,
            _statement: None,
            connection: None,
        };
        pending.finish(self.sql)?.rows(self.sql).map(only_value)
    }
}

/// Fails if the process is exiting and waits for this thread to leave DuckDB.
fn refuse_at_exit(sql: &str) -> Result<()> {
    if exit::is_awaited() {
        Err(statement_error(sql, "the process is ending"))
    } else {
        Ok(())
    }
}

/// Fails in a host that would crash while it plans the statement, which DuckDB does both when it
/// prepares and when it starts one.
fn refuse_if_forbidden(sql: &str) -> Result<()> {
    if exit::are_statements_forbidden() {
        refuse_at_exit(sql)?;
    }
    Ok(())
}

fn only_value(rows: Vec<TextRow>) -> Option<String> {
    let first_row = rows.into_iter().next()?;
    first_row.into_iter().next().flatten()
}

impl Statement {
    /// Begins an execution. `sql` is the statement's text for errors.
    fn start(&self, sql: &str) -> Result<Query> {
        refuse_if_forbidden(sql)?;
        let mut query = Query(ptr::null_mut());
        // SAFETY: the statement is valid. Dropping `query` destroys the pending result, which
        // DuckDB allocates even if the call fails.
        unsafe {
            if ffi::duckdb_pending_prepared(self.0, &mut query.0) != ffi::duckdb_state_DuckDBSuccess
            {
                return Err(statement_error(
                    sql,
                    &reason(ffi::duckdb_pending_error(query.0)),
                ));
            }
        }
        Ok(query)
    }
}

/// While the process exits, every failure is an interrupt. The exit refuses or interrupts the
/// statement, which DuckLake can report under another class, and no caller may blame the data.
fn statement_error(sql: &str, message: &str) -> Error {
    let mut error = database_error(message, &shorten(sql));
    if exit::is_awaited()
        && let Error::Database { class, .. } = &mut error
    {
        *class = ErrorClass::Interrupt;
    }
    error
}

/// Copies an error message of DuckDB.
///
/// # Safety
/// `message` is null or a text that ends with NUL.
pub(super) unsafe fn reason(message: *const c_char) -> String {
    if message.is_null() {
        return "DuckDB gave no reason".to_string();
    }
    // SAFETY: guaranteed by the caller.
    let message = unsafe { CStr::from_ptr(message) };
    message.to_string_lossy().into_owned()
}

impl Drop for Session {
    fn drop(&mut self) {
        self.activity.end();
        if !self.is_leaked.get() {
            // SAFETY: the session owns the connection.
            unsafe { ffi::duckdb_disconnect(&mut self.connection) }
        }
    }
}

/// A started statement. If it is not finished, its transaction stays open until the connection's
/// next statement.
pub(super) struct Pending {
    query: Query,
    /// Declared after `query`, so that it is dropped after it.
    _statement: Option<Statement>,
    /// The connection to interrupt at exit, if that is allowed. The session outlives this value.
    connection: Option<ffi::duckdb_connection>,
}

// SAFETY: DuckDB locks the connection for each call on its queries, and they may come from any
// thread.
unsafe impl Send for Pending {}

impl Pending {
    /// Runs the statement's tasks on this thread until it completes.
    pub(crate) fn finish(self, sql: &str) -> Result<ResultGuard> {
        let mut pause = MIN_TASK_PAUSE;
        // SAFETY: the query is `self`'s, and the result is destroyed by its guard even when the
        // statement failed.
        unsafe {
            loop {
                // The process is exiting and waits for this thread, so the statement is cut short.
                if let Some(connection) = self.connection
                    && exit::is_awaited()
                {
                    ffi::duckdb_interrupt(connection);
                }
                let state = ffi::duckdb_pending_execute_task(self.query.0);
                if state == ffi::duckdb_pending_state_DUCKDB_PENDING_ERROR {
                    return Err(statement_error(
                        sql,
                        &reason(ffi::duckdb_pending_error(self.query.0)),
                    ));
                }
                if ffi::duckdb_pending_execution_is_finished(state) {
                    break;
                }
                // Another thread has the remaining task. DuckDB's own loop would spin here, which
                // starves that thread on a machine with few cores, so this one sleeps.
                if state == ffi::duckdb_pending_state_DUCKDB_PENDING_NO_TASKS_AVAILABLE {
                    thread::sleep(pause);
                    // The pause grows by an eighth each time.
                    pause = MAX_TASK_PAUSE.min(pause + pause / 8);
                } else {
                    pause = MIN_TASK_PAUSE;
                }
            }

            // All tasks are done, so this only collects the result.
            let mut result = ResultGuard(mem::zeroed());
            if ffi::duckdb_execute_pending(self.query.0, &mut result.0)
                != ffi::duckdb_state_DuckDBSuccess
            {
                return Err(statement_error(
                    sql,
                    &reason(ffi::duckdb_result_error(&mut result.0)),
                ));
            }
            Ok(result)
        }
    }
}

/// Owns the result of a finished statement.
pub(super) struct ResultGuard(ffi::duckdb_result);

impl ResultGuard {
    /// The result, for calls in this crate; valid as long as the guard.
    pub(crate) fn raw(&mut self) -> *mut ffi::duckdb_result {
        &mut self.0
    }

    fn rows_changed(mut self) -> u64 {
        // SAFETY: the result is valid.
        unsafe { ffi::duckdb_rows_changed(&mut self.0) }
    }

    /// The rows of a result whose columns are all VARCHAR.
    fn rows(self, sql: &str) -> Result<Vec<TextRow>> {
        let mut rows = Vec::new();
        self.for_each_row(sql, &mut |row| {
            rows.push(row);
            Ok(())
        })?;
        Ok(rows)
    }

    /// Passes each row to `visit`. Fails unless all columns are VARCHAR.
    fn for_each_row(
        mut self,
        sql: &str,
        visit: &mut dyn FnMut(TextRow) -> Result<()>,
    ) -> Result<()> {
        // SAFETY: the result is valid; chunks and vectors are read within their sizes and before
        // the chunk is destroyed; the type check makes the vector's elements `duckdb_string_t`.
        unsafe {
            let columns = ffi::duckdb_column_count(&mut self.0);
            for column in 0..columns {
                if ffi::duckdb_column_type(&mut self.0, column)
                    != ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR
                {
                    let message = format!("column {column} of an internal query is not VARCHAR");
                    return Err(internal_error(message, &shorten(sql)));
                }
            }

            loop {
                let mut chunk = ffi::duckdb_fetch_chunk(self.0);
                // A null chunk marks the end of the result.
                if chunk.is_null() {
                    return Ok(());
                }
                // DuckDB stores a chunk by column, so it is transposed into rows.
                let size = ffi::duckdb_data_chunk_get_size(chunk);
                let mut rows: Vec<TextRow> = (0..size)
                    .map(|_| Vec::with_capacity(columns as usize))
                    .collect();
                for column in 0..columns {
                    let vector = ffi::duckdb_data_chunk_get_vector(chunk, column);
                    let data = ffi::duckdb_vector_get_data(vector).cast::<ffi::duckdb_string_t>();
                    let validity = ffi::duckdb_vector_get_validity(vector);
                    for row in 0..size {
                        let valid =
                            validity.is_null() || ffi::duckdb_validity_row_is_valid(validity, row);
                        let text = valid.then(|| {
                            String::from_utf8_lossy(bytes_of(data.add(row as usize))).into()
                        });
                        rows[row as usize].push(text);
                    }
                }
                ffi::duckdb_destroy_data_chunk(&mut chunk);
                for row in rows {
                    visit(row)?;
                }
            }
        }
    }
}

impl Drop for ResultGuard {
    fn drop(&mut self) {
        // SAFETY: the guard owns the result, which DuckDB filled or which is still zeroed.
        unsafe { ffi::duckdb_destroy_result(&mut self.0) }
    }
}

/// Returns the bytes of a VARCHAR or BLOB value.
///
/// # Safety
/// `string` points to a string of a chunk that is alive during `'a`.
#[inline]
pub(super) unsafe fn bytes_of<'a>(string: *mut ffi::duckdb_string_t) -> &'a [u8] {
    // SAFETY: guaranteed by the caller; data and length describe the bytes of the string.
    unsafe {
        let length = ffi::duckdb_string_t_length(*string) as usize;
        std::slice::from_raw_parts(ffi::duckdb_string_t_data(string).cast(), length)
    }
}

/// The start of a statement, enough to recognise it in a message.
pub(super) fn shorten(sql: &str) -> String {
    const LIMIT: usize = 120;
    let line = sql.split_whitespace().collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(LIMIT) {
        Some((at, _)) => format!("{}...", &line[..at]),
        None => line,
    }
}
