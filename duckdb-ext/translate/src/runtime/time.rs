//! Parses and shifts times as SQLite does. A time is a number of microseconds since 1970.
//!
//! An error makes the query fail, so that SQLite runs it instead.

use maniac_model::schema::time::{
    MICROS_PER_DAY, YEAR_10000, civil_from_days, days_of_date, timestamp,
};

use super::Checked;

/// The name of [`parse`].
pub const PARSE: &str = "_maniac_parse_time";
/// The name of [`within_years`].
pub const WITHIN_YEARS: &str = "_maniac_within_years";
/// The name of [`modify`].
pub const MODIFY: &str = "_maniac_modify_time";
/// The name of [`to_local`].
pub const TO_LOCAL: &str = "_maniac_local_time";

const SECOND: i64 = 1_000_000;
/// The first day of the year 1000, in days since 1970.
const YEAR_1000: i64 = -354_285;
const OUT_OF_RANGE: &str = "it computes a time outside the years 1000 to 9999";
const UNKNOWN_MODIFIER: &str = "it has no exact translation of a date function's modifier";

/// Parses an ISO 8601 date or time in UTC. An empty text is NULL.
///
/// # Errors
/// Fails on any other text.
pub fn parse(text: &str) -> Checked<Option<i64>> {
    let clock = text.get("YYYY-MM-DD ".len()..).unwrap_or_default();
    // A sign or a space after the date would begin the offset of a time zone.
    let is_utc = !clock.bytes().any(|byte| matches!(byte, b'+' | b'-' | b' '));
    // A leading zero means a year before 1000, which is not supported.
    if is_utc
        && !text.starts_with('0')
        && let Some(time) = timestamp(text)
    {
        return Ok(Some(time));
    }
    if text.is_empty() {
        return Ok(None);
    }
    Err("a date function reads a text that is not an ISO 8601 time in UTC")
}

/// Returns its argument.
///
/// # Errors
/// Fails outside the years that all versions of SQLite compute with and print alike.
pub fn within_years(time: i64) -> Checked<i64> {
    let supported = YEAR_1000 * MICROS_PER_DAY..=(YEAR_10000 - 1) * MICROS_PER_DAY;
    if !supported.contains(&time) {
        return Err(OUT_OF_RANGE);
    }
    Ok(time)
}

/// Applies the modifier `weekday N`, or a whole number of a unit such as `-3 days`.
///
/// # Errors
/// Fails on any other modifier, and as [`within_years`] does.
pub fn modify(time: i64, modifier: &str) -> Checked<i64> {
    let (count, unit) = modifier.split_once(' ').ok_or(UNKNOWN_MODIFIER)?;
    let day = within_years(time)?.div_euclid(MICROS_PER_DAY);
    // `weekday N` advances to the next such day, unless the time is on one already.
    if let ("weekday", &[weekday @ b'0'..=b'6']) = (count, unit.as_bytes()) {
        /// Day 0 was a Thursday, which SQLite numbers 4.
        const FIRST_WEEKDAY: i64 = 4;
        let days_ahead = (i64::from(weekday - b'0') - FIRST_WEEKDAY - day).rem_euclid(7);
        return within_years(time + days_ahead * MICROS_PER_DAY);
    }

    let count = i64::from(count.parse::<i32>().map_err(|_| UNKNOWN_MODIFIER)?);
    let seconds = match unit.strip_suffix('s').unwrap_or(unit) {
        "second" => count,
        "minute" => count * 60,
        "hour" => count * 3600,
        "day" => count * 86_400,
        "month" => (add_months(day, count)? - day) * 86_400,
        "year" => (add_months(day, 12 * count)? - day) * 86_400,
        _ => return Err(UNKNOWN_MODIFIER),
    };
    within_years(time.saturating_add(seconds.saturating_mul(SECOND)))
}

/// Adds months to a day. SQLite carries the days that a shorter month lacks into the next one, so
/// the day of the month is added last.
fn add_months(day: i64, count: i64) -> Checked<i64> {
    let (year, month, day) = civil_from_days(day);
    let months = year * 12 + month - 1 + count;
    if !(0..10_000 * 12).contains(&months) {
        return Err(OUT_OF_RANGE);
    }
    let months = months as u32;
    let first_day = days_of_date(months / 12, months % 12 + 1, 1).ok_or(OUT_OF_RANGE)?;
    Ok(first_day + day - 1)
}

/// Converts a time in UTC by a zone's transitions, whose text docs/format.md describes.
///
/// # Errors
/// Fails unless the time lies between the first transition and the last.
pub fn to_local(time: i64, transitions: &str) -> Checked<i64> {
    const START_BYTES: usize = 11;
    const RECORD_BYTES: usize = 18;
    // A record has the transition's time and the new offset, each as a sign and decimal seconds.
    let signed = |field: &[u8]| {
        // The low four bits of an ASCII digit are its value.
        let magnitude = field[1..]
            .iter()
            .fold(0, |number, digit| number * 10 + i64::from(digit & 15));
        magnitude * if field[0] == b'-' { -SECOND } else { SECOND }
    };
    let (records, _) = transitions.as_bytes().as_chunks::<RECORD_BYTES>();
    // The records are sorted by time, so this counts the transitions up to `time`.
    let passed = records.partition_point(|record| signed(&record[..START_BYTES]) <= time);
    if passed == 0 || passed == records.len() {
        return Err("it converts a time outside the years 1900 to 2099 to another time zone");
    }
    let current = &records[passed - 1];
    Ok(time + signed(&current[START_BYTES..]))
}
