//! Asks the connection for a statement's plan, and for the state on which its result depends.
//!
//! A mirror must return exactly what SQLite would. That depends on this SQLite's rounding, on the
//! application's functions, and on the order in which the plan produces rows.

#![allow(unsafe_code)]

use std::collections::BTreeMap;

use maniac_route::protocol::{Cell, Query};
use maniac_route::{Instruction, Parameterized, Program, StatementText};
use maniac_sql::{AsSql, Sql, sql};
use maniac_sqlite_host::{Connection, is_missing_column};
use rusqlite::{Result, Row, Statement, ffi};

use crate::values::{bind, cell_of, parameter_names};

/// Observes how this version of SQLite rounds sums and times.
const ROUNDING: &str = "SELECT sum(column1) IS 1, datetime('2000-01-01 00:00:59.999999', '+1 day') \
    IS '2000-01-02 00:00:59', julianday('2000-01-01 00:00:00.0007') > julianday('2000-01-01') \
    FROM (VALUES (1e100), (1.0), (-1e100))";
/// The Python package defines these functions. docs/format.md describes them.
const KNOWN_FUNCTIONS: &str = "_maniac_known_functions";
const TRANSITIONS: &str = "_maniac_transitions";

/// Positions of the columns of `EXPLAIN`.
mod explain_column {
    pub(super) const OPCODE: usize = 1;
    pub(super) const P1: usize = 2;
    pub(super) const P2: usize = 3;
    pub(super) const P3: usize = 4;
    pub(super) const P4: usize = 5;
}

/// Runs `work` in a read transaction, in which the connection has the current schema.
pub(crate) fn while_reading<T, E: From<rusqlite::Error>>(
    db: &Connection,
    work: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    // The query has exactly one row, and its transaction is open while the callback runs.
    db.query_row(
        "SELECT count(*) FROM main.sqlite_master WHERE 0",
        [],
        |_| Ok(work()),
    )?
}

/// Returns true if the snapshot outlasts the calling statement, because a transaction or another
/// statement is open.
pub(crate) fn holds_snapshot(db: &Connection) -> bool {
    // SAFETY: the connection is open, and its statements are not finalized during the iteration.
    let running = unsafe {
        let next = |statement| {
            Some(ffi::sqlite3_next_stmt(db.handle(), statement)).filter(|next| !next.is_null())
        };
        let statements =
            std::iter::successors(next(std::ptr::null_mut()), |statement| next(*statement));
        statements
            .filter(|statement| ffi::sqlite3_stmt_busy(*statement) != 0)
            .count()
    };
    // The calling statement is one of those that run.
    running > 1 || !db.is_autocommit()
}

/// Notices an interrupt while a mirror works, and lets the application's progress handler run.
pub(crate) struct ProgressCheck<'c> {
    db: &'c Connection,
    /// SQLite counts the instructions of all its runs towards the handler's interval.
    statement: Option<Statement<'c>>,
    outcome: Result<()>,
}

impl<'c> ProgressCheck<'c> {
    const LOOP: &'static str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n LIMIT 2000) SELECT count(*) FROM n";

    pub(crate) fn new(db: &'c Connection) -> ProgressCheck<'c> {
        ProgressCheck {
            db,
            statement: None,
            outcome: Ok(()),
        }
    }

    /// Runs a short statement, which fails if the connection is interrupted or its progress handler
    /// asks for that.
    pub(crate) fn should_continue(&mut self) -> bool {
        self.outcome = self.run_loop();
        self.outcome.is_ok()
    }

    fn run_loop(&mut self) -> Result<()> {
        let statement = match &mut self.statement {
            Some(statement) => statement,
            none => none.insert(self.db.prepare(Self::LOOP)?),
        };
        statement.query_row([], |_| Ok(()))
    }

    /// Returns the error that has ended the wait, if any.
    pub(crate) fn finish(self) -> Result<()> {
        self.outcome
    }
}

/// Returns SQLite's plan for these parameters, and the names of the parameters.
pub(crate) fn compile(
    db: &Connection,
    sql: &str,
    parameters: &[Cell],
) -> Result<(Program, Vec<String>)> {
    let mut statement = db.prepare(&sql!("EXPLAIN {}", Sql::unchecked(sql)))?;
    bind(&mut statement, parameters)?;
    let instruction = |row: &Row<'_>| {
        let text = |column: usize| {
            row.get_ref(column)
                .ok()
                .and_then(|value| value.as_str().ok())
                .unwrap_or_default()
        };
        let opcode = text(explain_column::OPCODE);
        let operands = [
            row.get(explain_column::P1)?,
            row.get(explain_column::P2)?,
            row.get(explain_column::P3)?,
        ];
        Ok(Instruction::new(opcode, operands, || {
            text(explain_column::P4)
        }))
    };
    let program = Program(
        statement
            .raw_query()
            .mapped(instruction)
            .collect::<Result<_>>()?,
    );
    Ok((program, parameter_names(&statement)))
}

/// Describes a query for a mirror, or returns the reason why only this connection can answer it.
pub(crate) fn describe(
    db: &Connection,
    sql: &str,
    parameters: &[Cell],
) -> Result<Result<Query, &'static str>> {
    let text = StatementText::new(sql);
    // A cached plan is good enough for costs, but ties are decided by the plan of this execution,
    // so compile it with these parameters.
    let (program, names) = compile(db, sql, parameters)?;
    if let Some(reason) = program.store_rule() {
        return Ok(Err(reason));
    }
    // A temporary object is not in the mirror, and may hide a table that is.
    if texts(db, "SELECT name FROM temp.sqlite_master")?
        .iter()
        .any(|name| text.mentions(name))
    {
        return Ok(Err("it names a temporary object"));
    }

    // Turn the query's constants into parameters, whose values SQLite computes. The same statement
    // checks that NOCASE still ignores the case of ASCII letters only.
    // SQLite reads a name in double quotes as a string if no such column exists.
    let standard = text.with_standard_strings(|sql| {
        !db.prepare(&Sql::unchecked(sql))
            .is_err_and(|error| is_missing_column(&error))
    });
    let Parameterized { sql, constants } = StatementText::new(&standard).parameterized(&names);
    let list: Sql = constants
        .iter()
        .map(|constant| sql!(", {}", Sql::unchecked(constant)))
        .collect();
    let mut statement = db.prepare(&sql!(
        "SELECT 'É' < 'é' COLLATE NOCASE AND 'z' < 'É' COLLATE NOCASE{list}"
    ))?;
    bind(&mut statement, parameters)?;
    let mut rows = statement.raw_query();
    let Some(row) = rows.next()?.filter(|row| row.get(0) == Ok(true)) else {
        return Ok(Err("the connection has its own definition of NOCASE"));
    };
    let mut parameters = parameters.to_vec();
    // Unbound parameters are NULL. The constants follow them, from the row's second column on.
    parameters.resize(names.len(), Cell::Null);
    parameters.extend((1..=constants.len()).map(|column| cell_of(row.get_ref_unwrap(column))));

    // Find the application's functions. `PRAGMA case_sensitive_like` also defines one.
    let mut custom_functions = texts(
        db,
        "SELECT name FROM main.pragma_function_list WHERE NOT builtin",
    )?;
    let defines = |name| custom_functions.iter().any(|custom| custom == name);
    let time_zones = if defines(TRANSITIONS) && sql.contains("django_") {
        time_zones(db, &parameters)
    } else {
        BTreeMap::new()
    };
    if defines(KNOWN_FUNCTIONS) {
        let names = texts(db, &sql!("SELECT {KNOWN_FUNCTIONS}()"))?.concat();
        custom_functions.extend(names.split_whitespace().map(String::from));
    }

    // SQLite's sorter promises to keep the order within a group only without worker threads.
    let aggregates_by_rowid =
        program.scans_by_rowid() && db.query_row("PRAGMA threads", [], |row| row.get(0)) == Ok(0);
    let (compensates_sums, truncates_times, rounds_to_milliseconds) =
        db.query_row(ROUNDING, [], |row| row.try_into())?;
    Ok(Ok(Query {
        sql,
        parameters,
        custom_functions,
        input_order: program.input_order(),
        compensates_sums,
        truncates_times,
        rounds_to_milliseconds,
        aggregates_by_rowid,
        time_zones,
    }))
}

/// Django binds the name of a zone directly before that of the database's zone. The mirror refuses
/// a query whose zone is missing here, so that SQLite reports the error.
/// Returns the transitions of each time zone that the parameters name.
fn time_zones(db: &Connection, parameters: &[Cell]) -> BTreeMap<String, String> {
    let describe = |pair: &[Cell]| {
        let zone = pair[0].value();
        let name = zone.as_str()?;
        if name == "UTC" || pair[1].value().as_str() != Some("UTC") {
            return None;
        }
        let transitions = db
            .query_row(&sql!("SELECT {TRANSITIONS}(?)"), [name], |row| row.get(0))
            .ok()?;
        Some((name.to_string(), transitions))
    };
    parameters.windows(2).filter_map(describe).collect()
}

/// Returns the first column of each row, in lower case.
fn texts(db: &Connection, sql: impl AsSql) -> Result<Vec<String>> {
    db.prepare(sql)?
        .query_map([], |row| Ok(row.get::<_, String>(0)?.to_ascii_lowercase()))?
        .collect()
}
