//! Translates the date and time functions (<https://sqlite.org/lang_datefunc.html>).

use maniac_model::schema::{ColumnType, TimeFormat};
use maniac_model::sql::{Sql, literal, sql};

use crate::guard;
use crate::value::{Class, Value};

/// The times that both systems read alike from a text.
const ISO_TIME: &str = r"'[1-9]\d{3}-\d\d-\d\d([ T]([01]\d|2[0-3]):\d\d(:\d\d(\.\d+)?Z?)?)?'";
/// Each modifier multiplies the length of the translation.
const MAX_BYTES: usize = 64 << 10;
const DATE: &str = "%Y-%m-%d";
/// The start of 1970 in milliseconds since Julian day 0, in which SQLite counts time.
const UNIX_EPOCH: i64 = 210_866_760_000_000;

pub const NAMES: [&str; 6] = ["date", "time", "datetime", "strftime", "unixepoch", "julianday"];

/// Translates a function in `NAMES`, if both systems compute it alike. `truncates` is true if
/// SQLite never rounds a fraction of up to six digits to the next second.
pub fn call(name: &str, arguments: &[Value], truncates: bool) -> Option<Value> {
    let (format, arguments) = match name {
        "date" => (DATE, arguments),
        "time" => ("%H:%M:%S", arguments),
        "datetime" => ("%Y-%m-%d %H:%M:%S", arguments),
        "unixepoch" => ("%s", arguments),
        "julianday" => ("%J", arguments),
        _ => (arguments.first()?.constant_text()?, &arguments[1..]),
    };
    let (time, modifiers) = arguments.split_first()?;
    let (is_exact, has_seconds) = (time.is_exact, time.is_exact || is_now(time));
    let time = evaluate(format, time, modifiers, truncates)?;
    let seconds =
        || sql!("(epoch_ms(date_trunc('second', {})) // 1000)", within_years(&sql!("CAST({time} AS TIMESTAMP)")));
    let is_portable =
        format.split('%').skip(1).all(|rest| rest.starts_with(['Y', 'm', 'd', 'H', 'M', 'S', 'j', 'w', 'W']));
    Some(match (name, format) {
        (_, DATE) if is_exact => Value::new(Class::Time(TimeFormat::DATE), sql!("CAST({time} AS DATE)")),
        ("unixepoch", _) if has_seconds => Value::new(Class::Integer, seconds()),
        (_, "%s") if has_seconds => Value::new(Class::Text, sql!("CAST({} AS VARCHAR)", seconds())),
        ("julianday", _) if is_exact => Value::new(
            Class::Real,
            sql!("(CAST(epoch_ms({}) + {UNIX_EPOCH} AS DOUBLE) / 86400000)", within_years(&time)),
        ),
        _ if is_portable && !format.is_empty() => {
            Value::new(Class::Text, sql!("strftime({time}, {})", literal(format)))
        }
        _ => return None,
    })
}

/// Returns true for `'now'` in a view. In a routed query, SQLite reads the clock.
fn is_now(time: &Value) -> bool {
    !time.is_exact && time.constant_text().is_some_and(|text| text.eq_ignore_ascii_case("now"))
}

/// Returns a DATE or a TIMESTAMP that agrees with SQLite's time in the fields of `format`.
fn evaluate(format: &str, time: &Value, modifiers: &[Value], truncates: bool) -> Option<Sql> {
    let modifiers: Vec<&str> = modifiers.iter().map(Value::constant_text).collect::<Option<_>>()?;
    let (sql, is_exact) = (&time.sql, time.is_exact);
    let (mut parsed, has_fraction, steps) = match (time.class, modifiers.as_slice()) {
        (_, steps) if is_now(time) => (Sql::new("make_timestamp(epoch_us(now()) // 1000000 * 1000000)"), false, steps),
        (_, [_, ..]) if !is_exact => return None,
        (Class::Ordered(ColumnType::Date | ColumnType::Timestamp) | Class::Instant, steps) => {
            (sql.clone(), true, steps)
        }
        (Class::Time(format), steps) => (sql.clone(), format.has_fraction(), steps),
        (Class::Integer, ["unixepoch", steps @ ..]) => {
            (within_years(&sql!("make_timestamp({sql} * 1000000)")), false, steps)
        }
        (Class::Real | Class::Numeric, ["unixepoch", steps @ ..]) => {
            let julian = sql!("CAST(trunc({sql} * 1000 + {UNIX_EPOCH} + 0.5) AS BIGINT)");
            // Older versions may lose a millisecond when they add months to a time with a fraction.
            (within_years(&sql!("make_timestamp(({julian} - {UNIX_EPOCH}) * 1000)")), !steps.is_empty(), steps)
        }
        (Class::Text | Class::Json, steps) if !sql.to_ascii_lowercase().contains("'now'") => {
            (parse(&time.text().ok()?, is_exact), true, steps)
        }
        _ => return None,
    };
    // Versions of SQLite differ in when they round to milliseconds. That can change the second
    // after a modifier, and otherwise only the fields that derive from the Julian day.
    if is_exact && has_fraction {
        let limit = if truncates { 999_999 } else { 999_499 };
        let may_round = match format {
            "%J" => sql!("microsecond({parsed}) % 1000000 <> 0"),
            _ if truncates && !matches!(time.class, Class::Text | Class::Json) => Sql::default(),
            _ if format == "%s"
                || !steps.is_empty() && (format.contains(['H', 'M', 'S']) || steps.iter().any(shifts_clock)) =>
            {
                sql!("microsecond({parsed}) % 1000000 >= {limit}")
            }
            _ => sql!("CAST({parsed} AS TIME) >= TIME '23:59:59.{limit}'"),
        };
        if !may_round.is_empty() {
            parsed = guard::unless(&may_round, "SQLite may round a fraction of a second", &parsed);
        }
    }
    steps.iter().try_fold(parsed, |time, step| modified(&time, step).filter(|sql| sql.len() <= MAX_BYTES))
}

fn shifts_clock(modifier: &&str) -> bool {
    ["hour", "minute", "second"].iter().any(|unit| modifier.contains(unit))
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
    if let ("weekday", &[day @ b'0'..=b'6']) = (count, unit.as_bytes()) {
        let days = sql!("CAST(({} - dayofweek({time})) % 7 AS INTEGER)", i64::from(day - b'0') + 7);
        return Some(within_years(&sql!("({time} + to_days({days}))")));
    }
    let (count, unit) = (i64::from(count.parse::<i32>().ok()?), unit.strip_suffix('s').unwrap_or(unit));
    if let "month" | "year" = unit {
        // SQLite carries the days that a shorter month lacks into the next one.
        let (months, days) =
            (if unit == "year" { 12 * count } else { count }, sql!("to_days(CAST(day({time}) - 1 AS INTEGER))"));
        return Some(within_years(&sql!("({time} - {days} + to_months({months}) + {days})")));
    }
    let units = [("second", 1), ("minute", 60), ("hour", 3600), ("day", 86_400)];
    let (_, seconds) = units.into_iter().find(|(name, _)| *name == unit)?;
    Some(within_years(&sql!("({time} + to_seconds({}))", count * seconds)))
}

fn within_years(time: &Sql) -> Sql {
    let is_outside = sql!("{time} NOT BETWEEN TIMESTAMP '1000-01-01' AND TIMESTAMP '9999-12-31'");
    guard::unless(&is_outside, "it computes a time outside the years 1000 to 9999", time)
}
