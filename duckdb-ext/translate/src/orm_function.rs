//! Translates the date functions that Django (`db/backends/sqlite3/_functions.py`) and peewee
//! define on their connections.
//!
//! They occur only in a [`RoutedQuery`](crate::RoutedQuery). A translating function returns `None`
//! if it has no exact translation.

use maniac_model::schema::TimeFormat;
use maniac_model::sql::{Sql, literal, sql};
use maniac_route::protocol::Query;

use crate::date_function::within_years;
use crate::error::Outcome;
use crate::runtime::time::TO_LOCAL;
use crate::value::{Class, Value};

/// A function that only Django's backend defines.
pub(crate) const DJANGO_MARKER: &str = "django_format_dtdelta";
const FIELDS: [&str; 6] = ["year", "month", "day", "hour", "minute", "second"];

/// Translates `date_part` and `date_trunc`.
pub(crate) fn peewee(name: &str, arguments: &[Value]) -> Option<Value> {
    let [unit, time] = arguments else { return None };
    let unit = literal(unit.constant_text().filter(|unit| FIELDS.contains(unit))?);
    if !is_timestamp(time) && time.class != Class::Time(TimeFormat::DATE) {
        return None;
    }
    // This fails at run time outside the years 1000 to 9999.
    let time = within_years(&time.sql);
    match name {
        "date_part" => Some(Value::new(
            Class::Integer,
            sql!("date_part({unit}, {time})"),
        )),
        "date_trunc" => Some(Value::new(
            Class::Time(TimeFormat::SECONDS),
            sql!("date_trunc({unit}, {time})"),
        )),
        _ => None,
    }
}

/// Translates a call, whose `name` lacks the prefix `django_`.
pub(crate) fn django(name: &str, arguments: &[Value], query: &Query) -> Outcome<Option<Value>> {
    let (unit, time, zones) = match (name, arguments) {
        ("timestamp_diff", [end, start]) if is_timestamp(end) && is_timestamp(start) => {
            return Ok(Some(Value::new(
                Class::Integer,
                sql!("(epoch_us({}) - epoch_us({}))", end.sql, start.sql),
            )));
        }
        // This function has no argument for the unit, and truncates to the day.
        ("datetime_cast_date", [time, zones @ ..]) => (Some("day"), time, zones),
        (_, [unit, time, zones @ ..]) => (unit.constant_text(), time, zones),
        _ => return Ok(None),
    };

    // A date is accepted only by the functions for dates, and only without time zones.
    let has_clock = is_timestamp(time);
    let is_plain_date = time.class == Class::Time(TimeFormat::DATE)
        && name.starts_with("date_")
        && zones.iter().all(|zone| zone.class == Class::Null);
    if !has_clock && !is_plain_date {
        return Ok(None);
    }
    // The unit must be a constant.
    let Some(unit) = unit else { return Ok(None) };
    let time = local(&time.sql, zones, query)
        .ok_or("it converts times from another time zone than UTC, or to an unknown one")?;

    let is_of_calendar = ["year", "quarter", "month", "week", "day"].contains(&unit);
    let is_field = is_of_calendar || (has_clock && FIELDS.contains(&unit));
    let truncated = |format, to: &'static str| {
        Value::new(
            Class::Time(format),
            sql!("CAST(date_trunc({}, {time}) AS {to})", literal(unit)),
        )
    };
    Ok(Some(match name {
        "date_trunc" | "datetime_cast_date" if is_of_calendar => {
            truncated(TimeFormat::DATE, "DATE")
        }
        "datetime_trunc" if is_field => truncated(TimeFormat::SECONDS, "TIMESTAMP"),
        "date_extract" | "datetime_extract" => {
            let field = match unit {
                // Django numbers Sunday 1, and DuckDB 0.
                "week_day" => sql!("(dayofweek({time}) + 1)"),
                "iso_week_day" => sql!("isodow({time})"),
                "iso_year" => sql!("isoyear({time})"),
                _ if is_field => sql!("date_part({}, {time})", literal(unit)),
                _ => return Ok(None),
            };
            Value::new(Class::Integer, field)
        }
        _ => return Ok(None),
    }))
}

/// Returns true if the value is a timestamp whose text Django and peewee can parse.
fn is_timestamp(time: &Value) -> bool {
    time.class == Class::Instant
        || matches!(time.class, Class::Time(format) if format.is_plain_timestamp())
}

/// Converts a time to the first of `zones` from the second, which is the database's.
fn local(time: &Sql, zones: &[Value], query: &Query) -> Option<Sql> {
    // A call without both zones converts nothing.
    let [zone, stored] = zones else {
        return Some(time.clone());
    };
    let is_same_zone = zone.class == Class::Null || zone.constant == stored.constant;
    if stored.constant.is_some() && is_same_zone {
        return Some(time.clone());
    }
    if stored.constant_text() != Some("UTC") {
        return None;
    }
    // The client has sent the zone's rules with the query, since DuckDB's may differ from Python's.
    let transitions = query.time_zones.get(zone.constant_text()?)?;
    Some(sql!(
        "make_timestamp({TO_LOCAL}(epoch_us({time}), {}))",
        literal(transitions)
    ))
}
