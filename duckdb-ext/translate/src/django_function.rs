//! Translates the functions behind Django's `Trunc` and `Extract`, which its SQLite backend defines
//! in `django/db/backends/sqlite3/_functions.py`.

use maniac_model::schema::TimeFormat;
use maniac_model::sql::{literal, sql};

use crate::error::Outcome;
use crate::value::{Class, Value};

/// A function that only Django's backend defines.
pub const MARKER: &str = "django_format_dtdelta";

/// Translates a call, whose `name` lacks the prefix `django_`.
pub fn call(name: &str, arguments: &[Value]) -> Outcome<Option<Value>> {
    let (unit, time, zones) = match (name, arguments) {
        ("datetime_cast_date", [time, zones @ ..]) => (Some("day"), time, zones),
        (_, [unit, time, zones @ ..]) => (unit.constant_text(), time, zones),
        _ => return Ok(None),
    };
    if let [zone, stored] = zones
        && (stored.constant.is_none() || zone.class != Class::Null && zone.constant != stored.constant)
    {
        return Err("it converts times to another time zone than the database's".into());
    }
    let has_clock = match time.class {
        Class::Instant => true,
        Class::Time(format) if format.is_plain_timestamp() => true,
        Class::Time(TimeFormat::DATE)
            if name.starts_with("date_") && zones.iter().all(|zone| zone.class == Class::Null) =>
        {
            false
        }
        _ => return Ok(None),
    };
    let (Some(unit), time) = (unit, &time.sql) else { return Ok(None) };
    let is_of_calendar = ["year", "quarter", "month", "week", "day"].contains(&unit);
    let is_field = is_of_calendar || has_clock && ["hour", "minute", "second"].contains(&unit);
    let truncated = |format, to: &'static str| {
        Value::new(Class::Time(format), sql!("CAST(date_trunc({}, {time}) AS {to})", literal(unit)))
    };
    Ok(Some(match name {
        "date_trunc" | "datetime_cast_date" if is_of_calendar => truncated(TimeFormat::DATE, "DATE"),
        "datetime_trunc" if is_field => truncated(TimeFormat::SECONDS, "TIMESTAMP"),
        "date_extract" | "datetime_extract" => {
            let field = match unit {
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
