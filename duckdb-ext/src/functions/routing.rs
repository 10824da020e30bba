//! Registers the internal functions that routed queries call.

use maniac_host::{ArgumentRow, Session, register_range_check, register_row_function as register};
use maniac_model::error::Result;
use maniac_model::schema::ColumnType::{Double, HugeInt, Varchar};
use maniac_translate::RANGE_CHECK;
use maniac_translate::runtime::sum::{self, ExactSum};
use maniac_translate::runtime::{LOWER, UPPER, json};

pub fn register_all(session: &Session) -> Result<()> {
    register_range_check(session, RANGE_CHECK)?;
    register(session, LOWER, [Varchar], |row| Ok(Some(row.text(0).to_ascii_lowercase())))?;
    register(session, UPPER, [Varchar], |row| Ok(Some(row.text(0).to_ascii_uppercase())))?;
    register(session, sum::FIXED_POINT, [Double], |row| sum::fixed_point(row.double(0)).map(Some))?;
    let aggregates = [HugeInt, HugeInt, Double, Double];
    register(session, sum::PLAIN, aggregates, |row| exact_sum(row).plain().map(Some))?;
    register(session, sum::COMPENSATED, aggregates, |row| exact_sum(row).compensated().map(Some))?;
    register(session, json::EXTRACT, [Varchar; 2], |row| json::extract(row.text(0), row.text(1)))?;
    register(session, json::TYPE, [Varchar; 2], |row| json::type_of(row.text(0), row.text(1)))?;
    register(session, json::KEY, [Varchar], |row| Ok(Some(json::key(row.text(0))?.to_string())))?;
    register(session, json::TEXT, [Varchar], |row| Ok(Some(json::to_text(row.text(0))?.to_string())))?;
    register(session, json::NUMBER, [Varchar], |row| json::to_number(row.text(0)).map(Some))
}

fn exact_sum(row: &ArgumentRow<4>) -> ExactSum {
    ExactSum { units: row.wide(0), bits: row.wide(1), magnitude: row.double(2), steps: row.double(3) }
}
