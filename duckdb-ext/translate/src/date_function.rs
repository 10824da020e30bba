//! Translates the date and time functions (<https://sqlite.org/lang_datefunc.html>).

use maniac_model::schema::{ColumnType, TimeFormat};
use maniac_model::sql::{Sql, literal, sql};

use crate::guard;
use crate::value::{Class, Value};

/// The times that both systems read alike from a text.
const ISO_TIME: &str = r"'[1-9]\d{3}-\d\d-\d\d([ T]([01]\d|2[0-3]):\d\d(:\d\d(\.\d+)?Z?)?)?'";
/// Each modifier may double the length of the translation.
const MAX_MODIFIERS: usize = 4;
pub const DATE: &str = "%Y-%m-%d";

/// Translates `strftime(format, time, modifiers...)`, if both systems compute it alike.
pub fn format_time(format: &str, time: &Value, modifiers: &[Value]) -> Option<Value> {
    let modifiers: Vec<&str> = modifiers.iter().map(Value::constant_text).collect::<Option<_>>()?;
    let (sql, is_exact) = (&time.sql, time.is_exact);
    let (mut parsed, has_fraction, steps) = match (time.class, modifiers.as_slice()) {
        (_, [_, ..]) if !is_exact || modifiers.len() > MAX_MODIFIERS => return None,
        (Class::Ordered(ColumnType::Date | ColumnType::Timestamp), steps) => (sql.clone(), true, steps),
        (Class::Time(format), steps) => (sql.clone(), format.has_fraction(), steps),
        (Class::Integer, ["unixepoch", steps @ ..]) => {
            (within_years(&sql!("make_timestamp({sql} * 1000000)")), false, steps)
        }
        (Class::Text, steps) if !sql.to_ascii_lowercase().contains("'now'") => (parse(sql, is_exact), true, steps),
        _ => return None,
    };
    // Versions of SQLite differ in when they round to milliseconds. That can change the second
    // after a modifier, and otherwise only the fields that derive from the Julian day.
    if is_exact && has_fraction {
        let rounds_up = match format.contains(['H', 'M', 'S']) && !steps.is_empty() {
            true => sql!("microsecond({parsed}) % 1000000 >= 999499"),
            false => sql!("CAST({parsed} AS TIME) >= TIME '23:59:59.999499'"),
        };
        parsed = guard::unless(&rounds_up, "SQLite may round a time up to the next second", &parsed);
    }
    let time = steps.iter().try_fold(parsed, |time, step| modified(&time, step))?;
    if is_exact && format == DATE {
        return Some(Value::new(Class::Time(TimeFormat::DATE), sql!("CAST({time} AS DATE)")));
    }
    let is_portable =
        format.split('%').skip(1).all(|rest| rest.starts_with(['Y', 'm', 'd', 'H', 'M', 'S', 'j', 'w', 'W']));
    (is_portable && !format.is_empty()).then(|| Value::new(Class::Text, sql!("strftime({time}, {})", literal(format))))
}

fn parse(text: &Sql, is_routed: bool) -> Sql {
    let message = match is_routed {
        true => literal("a date function reads a text that is not an ISO 8601 time in UTC"),
        false => sql!("'this view of SQLite reads only ISO 8601 times in UTC, not ' || {text}"),
    };
    sql!(
        "CAST(CASE WHEN regexp_full_match({text}, {ISO_TIME}) THEN {text} WHEN {text} <> '' THEN error({message}) END AS TIMESTAMP)"
    )
}

fn modified(time: &Sql, modifier: &str) -> Option<Sql> {
    if let Some(unit @ ("day" | "month" | "year")) = modifier.strip_prefix("start of ") {
        return Some(sql!("date_trunc({}, {time})", literal(unit)));
    }
    let (count, unit) = modifier.split_once(' ')?;
    let units = [("second", 1), ("minute", 60), ("hour", 3600), ("day", 86_400)];
    let (_, seconds) = units.into_iter().find(|(name, _)| *name == unit.strip_suffix('s').unwrap_or(unit))?;
    Some(within_years(&sql!("({time} + to_seconds({}))", i64::from(count.parse::<i32>().ok()?) * seconds)))
}

fn within_years(time: &Sql) -> Sql {
    let is_outside = sql!("{time} NOT BETWEEN TIMESTAMP '1000-01-01' AND TIMESTAMP '9999-12-31'");
    guard::unless(&is_outside, "it computes a time outside the years 1000 to 9999", time)
}
