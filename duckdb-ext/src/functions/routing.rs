//! Registers the internal functions that routed queries call.
//!
//! A routed query is a query of SQLite that has been translated for a mirror. These functions
//! compute what SQLite would, where DuckDB's own functions differ. An error makes the query run in
//! SQLite, and `None` is NULL.

use maniac_duckdb_host::{
    ArgumentRow, Session, register_list_function, register_range_check,
    register_row_function as register,
};
use maniac_model::error::Result;
use maniac_model::schema::ColumnType::{BigInt, Double, HugeInt, Varchar};
use maniac_translate::RANGE_CHECK;
use maniac_translate::runtime::sum::{self, ExactSum};
use maniac_translate::runtime::{LOWER, UPPER, json, number, time};

pub(crate) fn register_all(session: &Session) -> Result<()> {
    register_range_check(session, RANGE_CHECK)?;
    // SQLite changes the case of ASCII letters only.
    register(session, LOWER, [Varchar], |row| {
        Ok(Some(row.text(0).to_ascii_lowercase()))
    })?;
    register(session, UPPER, [Varchar], |row| {
        Ok(Some(row.text(0).to_ascii_uppercase()))
    })?;
    // These reproduce SQLite's sums of reals (docs/design/routing.md#sums-of-reals).
    register(session, sum::FIXED_POINT, [Double], |row| {
        sum::fixed_point(row.double(0)).map(Some)
    })?;
    let aggregates = [HugeInt, HugeInt, Double, Double];
    register(session, sum::PLAIN, aggregates, |row| {
        exact_sum(row).plain().map(Some)
    })?;
    register(session, sum::COMPENSATED, aggregates, |row| {
        exact_sum(row).compensated().map(Some)
    })?;
    register(session, sum::RANKED, [BigInt, Double], |row| {
        Ok(Some(sum::ranked(row.integer(0), row.double(1))))
    })?;
    register_list_function(session, sum::IN_ORDER, sum::in_order)?;
    register(session, number::INTEGER, [Varchar], |row| {
        number::integer(row.text(0)).map(Some)
    })?;
    register(session, number::LEADING_INTEGER, [Varchar], |row| {
        number::leading_integer(row.text(0)).map(Some)
    })?;
    register(session, time::PARSE, [Varchar], |row| {
        time::parse(row.text(0))
    })?;
    register(session, time::WITHIN_YEARS, [BigInt], |row| {
        time::within_years(row.integer(0)).map(Some)
    })?;
    register(session, time::MODIFY, [BigInt, Varchar], |row| {
        time::modify(row.integer(0), row.text(1)).map(Some)
    })?;
    register(session, time::TO_LOCAL, [BigInt, Varchar], |row| {
        time::to_local(row.integer(0), row.text(1)).map(Some)
    })?;
    register(session, json::EXTRACT, [Varchar; 2], |row| {
        json::extract(row.text(0), row.text(1))
    })?;
    register(session, json::TYPE, [Varchar; 2], |row| {
        json::type_of(row.text(0), row.text(1))
    })?;
    register(session, json::KEY, [Varchar], |row| {
        Ok(Some(json::key(row.text(0))?.to_string()))
    })?;
    register(session, json::TEXT, [Varchar], |row| {
        Ok(Some(json::to_text(row.text(0))?.to_string()))
    })?;
    register(session, json::DISPLAY, [Varchar], |row| {
        json::display(row.text(0))
    })?;
    register(session, json::NUMBER, [Varchar], |row| {
        json::to_number(row.text(0)).map(Some)
    })
}

fn exact_sum(row: &ArgumentRow<4>) -> ExactSum {
    ExactSum {
        units: row.wide(0),
        bits: row.wide(1),
        magnitude: row.double(2),
        steps: row.double(3),
    }
}
