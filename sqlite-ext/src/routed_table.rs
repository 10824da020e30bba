//! The virtual tables through which routed queries return their rows.
//!
//! Drivers convert values by their declared types, so a connection gets one table for each list of
//! types. Its arguments are the query, the [signature] that its columns
//! had when it was rewritten, and its packed parameters.

#![allow(unsafe_code)]

use std::borrow::Cow;
use std::ffi::{CStr, CString, c_int};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_route::StatementText;
use maniac_route::protocol::Cell;
use maniac_router::{Decision, PACK, Router, bind, cell_of, output_of, signature};
use maniac_sql::{Sql, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::Connection;
use rusqlite::fallible_streaming_iterator::FallibleStreamingIterator;
use rusqlite::functions::FunctionFlags;
use rusqlite::types::ToSqlOutput;
use rusqlite::vtab::{
    Context, Filters, IndexInfo, Module, VTab, VTabConfig, VTabConnection, VTabCursor,
};
use rusqlite::{Error, Result, Rows, Statement, ffi};

use crate::connection::{router_of, with_session};
use crate::errors::{VfsError, VfsResult, catch_panic};

/// The number of hidden columns, which come before those of the query.
const ARGUMENTS: usize = 3;

/// Returns the name of the table whose columns `c0`, `c1` and so on have these declared types.
pub(crate) fn for_types(db: &Connection, types: Vec<String>) -> VfsResult<Sql> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    if let Some(name) = with_session(db, |session| Ok(session.routed_tables.get(&types).cloned()))?
    {
        return Ok(name);
    }
    // A function cannot be registered again while a statement runs, so register it only if it is
    // missing.
    if db.prepare(&sql!("SELECT {PACK}()")).is_err() {
        // -1 allows any number of arguments. The first is the blob to which the others are
        // appended.
        db.create_scalar_function(
            PACK,
            -1,
            FunctionFlags::SQLITE_DIRECTONLY | FunctionFlags::SQLITE_UTF8,
            |context| {
                let mut packed = context.get(0)?;
                for index in 1..context.len() {
                    packed = cell_of(context.get_raw(index)).pack(packed);
                }
                Ok(packed)
            },
        )?;
    }

    let name = sql!("_maniac_routed_{}", COUNT.fetch_add(1, Ordering::Relaxed));
    // An eponymous table exists under its module's name, without a CREATE VIRTUAL TABLE.
    db.create_module(
        name.as_str(),
        const { &Module::<Table>::eponymous_only_module() },
        Some(types.clone()),
    )?;
    with_session(db, |session| {
        Ok(session.routed_tables.insert(types, name.clone()))
    })?;
    Ok(name)
}

#[repr(C)]
struct Table {
    /// Must be first.
    base: ffi::sqlite3_vtab,
    db: Connection,
    columns: usize,
}

// SAFETY: the struct is `repr(C)` and begins with the base, as the trait requires.
unsafe impl<'t> VTab<'t> for Table {
    type Aux = Vec<String>;
    type Cursor = Cursor<'t>;

    fn connect(
        db: &mut VTabConnection,
        types: Option<&Vec<String>>,
        _: &[u8],
        _: &[u8],
        _: &[u8],
        _: &[&[u8]],
    ) -> Result<(Cow<'static, CStr>, Self)> {
        // Views and triggers must not use the table, because it runs the SQL that it is given.
        db.config(VTabConfig::DirectOnly)?;
        let types = types.map_or(&[][..], Vec::as_slice);
        let column = |(index, declared_type): (usize, &String)| {
            if declared_type.is_empty() {
                sql!(", c{index} ")
            } else {
                sql!(", c{index} {}", quote_identifier(declared_type))
            }
        };
        let columns: Sql = types.iter().enumerate().map(column).collect();
        let declaration = CString::new(
            sql!("CREATE TABLE x(sql HIDDEN, signature HIDDEN, parameters HIDDEN{columns})")
                .as_str(),
        )?;
        // SAFETY: the connection outlives its tables, and this wrapper does not close it.
        let db = Connection::from(unsafe { rusqlite::Connection::from_handle(db.handle()) }?);
        Ok((
            declaration.into(),
            Table {
                base: ffi::sqlite3_vtab::default(),
                db,
                columns: types.len(),
            },
        ))
    }

    /// Claims a constraint on each hidden column, and rejects a plan that lacks one.
    fn best_index(&self, info: &mut IndexInfo) -> Result<bool> {
        for column in 0..ARGUMENTS as c_int {
            let Some(index) = info
                .constraints()
                .position(|constraint| constraint.column() == column && constraint.is_usable())
            else {
                return Ok(false);
            };
            let mut usage = info.constraint_usage(index);
            // The arguments of `filter` are numbered from 1, and SQLite need not check them again.
            usage.set_argv_index(column + 1);
            usage.set_omit(true);
        }
        Ok(true)
    }

    fn open(&'t mut self) -> Result<Cursor<'t>> {
        Ok(Cursor {
            base: ffi::sqlite3_vtab_cursor::default(),
            db: &self.db,
            columns: self.columns,
            row: 0,
            execution: Execution::Mirror(Vec::new()),
        })
    }
}

/// The source of a cursor's rows.
enum Execution<'t> {
    /// The mirror's whole answer, row after row.
    Mirror(Vec<Cell>),
    Store(Box<StoreRun<'t>>),
}

/// A query that SQLite streams. It is logged when it is dropped.
struct StoreRun<'t> {
    /// Borrows `statement`, and is dropped before it.
    rows: Option<Rows<'t>>,
    statement: *mut Statement<'t>,
    router: Router<'t>,
    /// The decision and the query's text, until they are logged.
    pending_entry: Option<(Decision, String)>,
    /// The time for the decision and any attempt in the mirror.
    overhead: Duration,
    /// The time in SQLite, without that of the caller between rows.
    stepping: Duration,
    is_complete: bool,
}

impl<'t> StoreRun<'t> {
    fn new(
        router: Router<'t>,
        statement: Statement<'t>,
        entry: (Decision, String),
        overhead: Duration,
    ) -> StoreRun<'t> {
        let statement = Box::into_raw(Box::new(statement));
        // SAFETY: only `rows` uses the statement, until `drop` frees it.
        let rows = Some(unsafe { &mut *statement }.raw_query());
        StoreRun {
            rows,
            statement,
            router,
            pending_entry: Some(entry),
            overhead,
            stepping: Duration::ZERO,
            is_complete: false,
        }
    }

    fn row(&self) -> Option<&rusqlite::Row<'t>> {
        self.rows.as_ref()?.get()
    }

    fn step(&mut self) -> Result<()> {
        let start = Instant::now();
        let outcome = match &mut self.rows {
            Some(rows) => rows.advance(),
            None => Ok(()),
        };
        self.stepping += start.elapsed();
        self.is_complete = outcome.is_ok() && self.row().is_none();
        outcome
    }
}

impl Drop for StoreRun<'_> {
    fn drop(&mut self) {
        self.rows = None;
        // SAFETY: the pointer came from a box, and its borrower is gone.
        drop(unsafe { Box::from_raw(self.statement) });
        if let Some((decision, sql)) = self.pending_entry.take() {
            // The query has its result already, so a missing log entry is no error.
            drop(catch_panic(|| {
                // Only a query that was read to its end shows how long SQLite needs.
                decision.record(
                    &self.router,
                    sql,
                    self.overhead + self.stepping,
                    self.is_complete.then_some(self.stepping),
                );
                Ok(())
            }));
        }
    }
}

#[repr(C)]
struct Cursor<'t> {
    /// Must be first.
    base: ffi::sqlite3_vtab_cursor,
    db: &'t Connection,
    columns: usize,
    /// The number of the current row, from 1.
    row: usize,
    execution: Execution<'t>,
}

impl<'t> Cursor<'t> {
    /// Asks the mirror if the router chooses it, and otherwise starts `statement` in SQLite.
    fn execute(
        &self,
        sql: String,
        mut statement: Statement<'t>,
        arguments: &Filters<'_>,
    ) -> VfsResult<Execution<'t>> {
        let start = Instant::now();
        let text = StatementText::new(&sql);
        // The schema may have changed since the query was rewritten.
        if signature(&statement) != arguments.get::<i64>(1)?
            || statement.column_count() != self.columns
        {
            let error = VfsError::new(
                Kind::Stale,
                "the columns of a routed query have changed: prepare it again",
            );
            return Err(VfsError {
                code: ffi::SQLITE_ERROR,
                ..error
            });
        }

        let parameters = Cell::unpack(&arguments.get::<Vec<u8>>(2)?).ok_or_else(not_rewritten)?;
        let router = router_of(self.db)?;
        let mut decision = Decision::new(&router, &text, &parameters)?;
        // Without an answer, SQLite runs the query.
        if let Some(answer) = decision.ask_mirror(&router, &sql, &parameters)? {
            if answer.columns != self.columns {
                return Err(VfsError::new(
                    Kind::Internal,
                    "the mirror has returned other columns: add the hint /*+ store */",
                ));
            }
            // The time that the mirror needed to catch up does not count as the query's cost.
            decision.record(
                &router,
                sql,
                start.elapsed(),
                Some(start.elapsed().saturating_sub(answer.waited)),
            );
            return Ok(Execution::Mirror(answer.cells));
        }

        bind(&mut statement, &parameters)?;
        let run = StoreRun::new(router, statement, (decision, sql), start.elapsed());
        Ok(Execution::Store(Box::new(run)))
    }
}

fn not_rewritten() -> VfsError {
    VfsError::input("this table takes only the arguments that maniac_route_sql has returned")
}

// SAFETY: the struct is `repr(C)` and begins with the base, as the trait requires.
unsafe impl VTabCursor for Cursor<'_> {
    fn filter(&mut self, _: c_int, _: Option<&str>, arguments: &Filters<'_>) -> Result<()> {
        let to_sqlite_error = |error: VfsError| {
            if error.kind == Kind::Interrupted {
                Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_INTERRUPT), None)
            } else {
                Error::SqliteFailure(ffi::Error::new(error.code), Some(error.labelled()))
            }
        };
        let sql: String = arguments.get(0)?;
        // The rewriter never routes such a text, which may not even be a query.
        if StatementText::new(&sql).store_rule().is_some() {
            return Err(to_sqlite_error(not_rewritten()));
        }
        let statement = self.db.prepare(&Sql::unchecked(&sql))?;
        self.execution =
            catch_panic(|| self.execute(sql, statement, arguments)).map_err(to_sqlite_error)?;
        self.row = 0;
        self.next()
    }

    fn next(&mut self) -> Result<()> {
        self.row += 1;
        if let Execution::Store(run) = &mut self.execution {
            run.step()
        } else {
            Ok(())
        }
    }

    fn eof(&self) -> bool {
        match &self.execution {
            Execution::Mirror(cells) => self.row * self.columns > cells.len(),
            Execution::Store(run) => run.row().is_none(),
        }
    }

    fn column(&self, context: &mut Context, index: c_int) -> Result<()> {
        // The hidden columns read as NULL.
        let Some(column) = (index as usize).checked_sub(ARGUMENTS) else {
            return context.set_result(&None::<ToSqlOutput<'_>>);
        };
        let value = match &self.execution {
            Execution::Mirror(cells) => cells
                .get((self.row - 1) * self.columns + column)
                .map(output_of),
            Execution::Store(run) => run
                .row()
                .and_then(|row| row.get_ref(column).ok())
                .map(ToSqlOutput::Borrowed),
        };
        context.set_result(&value)
    }

    fn rowid(&self) -> Result<i64> {
        Ok(self.row as i64)
    }
}
