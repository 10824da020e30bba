//! Rewrites a query into one that is routed whenever it is executed.
//!
//! The new statement is a SELECT from a virtual table, whose arguments are the query, the
//! [`signature`] of its columns, and its parameters packed into one blob.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use maniac_route::{Engine, Stage, StatementText};
use maniac_sql::{Joined, Sql, sql};
use maniac_sqlite_format::{quote_identifier, quote_literal};
use maniac_sqlite_host::{Connection, HostError};
use rusqlite::Statement;

use crate::decision::{Decision, Router};
use crate::environment::while_reading;
use crate::error::Result;
use crate::values::parameter_names;

/// The function that appends its further arguments to the packed cells in its first one.
pub const PACK: &str = "_maniac_pack";
/// A point read's shape is decided again after this time, because its index may have been dropped.
const POINT_READ_LIFETIME: Duration = Duration::from_secs(1);
/// A query that is cheaper than this in SQLite gains nothing from a mirror.
const MIN_ROUTED_MS: f64 = 0.2;
/// If SQLite is faster for a result of this size, observing its time is not worth a copy of it.
const MAX_OBSERVED_VALUES: f64 = 10_000.0;
/// SQLite limits the arguments of a function, and the nesting of calls.
const PARAMETERS_PER_CALL: usize = 100;
const MAX_PARAMETERS: usize = 1000;
/// SQLite's default limit for the columns of a table, less the hidden ones.
const MAX_COLUMNS: usize = 1997;

/// Returns the name of the virtual table whose columns have these declared types.
type TableFor<'t> = &'t dyn Fn(Vec<String>) -> Result<Sql, HostError>;

/// Returns the statement to run in place of `sql`, which has the same parameters and columns.
///
/// It is `None` if `sql` belongs in SQLite, and `sql` itself if that holds only at this moment. An
/// invalid statement is returned too, so that the caller gets SQLite's own error for it.
/// `router` is called only if the text does not decide.
pub fn rewrite<'c>(
    db: &Connection,
    sql: &str,
    router: impl FnOnce() -> Result<Router<'c>, HostError>,
    table_for: TableFor<'_>,
) -> Option<String> {
    let text = StatementText::new(sql);
    if text.store_rule().is_some() {
        return None;
    }
    let Ok(router) = router() else {
        return Some(sql.to_string());
    };
    // A point read with other literals is one too, and need not be compiled.
    let decided_at = router.state.lock().point_reads.get(&text.shape()).copied();
    if decided_at.is_some_and(|at| at.elapsed() < POINT_READ_LIFETIME) && text.hint().is_none() {
        return None;
    }
    let rewritten = while_reading(db, || {
        // The parameters have no values yet.
        let decision = Decision::new(&router, &text, &[])?;
        if belongs_in_sqlite(&decision) {
            Ok(None)
        } else if decision.tier.is_none() {
            // No mirror can answer at this moment, but one may later.
            Ok(Some(sql.to_string()))
        } else {
            select_from_table(db, sql, table_for).map(|select| select.map(String::from))
        }
    });
    rewritten.unwrap_or_else(|_| Some(sql.to_string()))
}

/// Returns true if routing the statement at each execution is not worth its cost.
fn belongs_in_sqlite(decision: &Decision) -> bool {
    // A rule keeps the statement in SQLite, whatever the mirror's state.
    let Some(work) = &decision.work else {
        return true;
    };
    let choice = &decision.choice;
    let is_cheap = choice
        .costs
        .is_some_and(|[store_ms, _]| store_ms < MIN_ROUTED_MS);
    // A speculative cost assumes that a LIMIT ends a long scan early, so it may be far too low.
    if is_cheap && !decision.is_hinted && !work.is_speculative() {
        return true;
    }
    let is_faster_in_sqlite =
        choice.engine == Engine::Store && matches!(choice.stage, Stage::Cost | Stage::Model);
    is_faster_in_sqlite && work.result_values > MAX_OBSERVED_VALUES
}

/// Returns a SELECT from the virtual table that routes `sql`, or `None` if that would exceed
/// SQLite's limits.
fn select_from_table(db: &Connection, sql: &str, table_for: TableFor<'_>) -> Result<Option<Sql>> {
    let statement = db.prepare(&Sql::unchecked(sql))?;
    let columns = statement.columns();
    let parameters = parameter_names(&statement);
    if parameters.len() > MAX_PARAMETERS || columns.len() > MAX_COLUMNS {
        return Ok(None);
    }

    let table = table_for(
        columns
            .iter()
            .map(|column| column.decl_type().unwrap_or_default().to_string())
            .collect(),
    )?;
    let list = columns
        .iter()
        .enumerate()
        .map(|(index, column)| sql!("c{index} AS {}", quote_identifier(column.name())));
    let list = list.joined(", ");
    let quoted = quote_literal(sql);
    // All parameters travel in one blob, which nested calls build.
    let mut packed = Sql::new("x''");
    for chunk in parameters.chunks(PARAMETERS_PER_CALL) {
        packed = sql!(
            "{PACK}({packed}, {})",
            chunk.iter().map(Sql::unchecked).joined(", ")
        );
    }
    Ok(Some(sql!(
        "SELECT {list} FROM main.{table}({quoted}, {}, {packed})",
        signature(&statement)
    )))
}

/// Returns a hash of the names and the declared types of a statement's columns.
/// The virtual table compares it at each execution, to notice that the columns have changed.
pub fn signature(statement: &Statement<'_>) -> i64 {
    let mut hasher = DefaultHasher::new();
    for column in statement.columns() {
        (column.name(), column.decl_type()).hash(&mut hasher);
    }
    // Drop a bit, so that the hash is a non-negative integer of SQL.
    (hasher.finish() >> 1) as i64
}
