//! Translates the date and time functions (<https://sqlite.org/lang_datefunc.html>).
//!
//! A translating function returns `None` if it has no exact translation.

use maniac_model::schema::{ColumnType, TimeFormat};
use maniac_model::sql::{Sql, literal, sql};
use maniac_route::protocol::Query;

use crate::runtime::time::{MODIFY, PARSE, WITHIN_YEARS, modify};
use crate::value::{Class, Value};
use crate::{guard, view_clock};

/// The times that both systems read alike from a text.
const ISO_TIME: &str = r"'[1-9]\d{3}-\d\d-\d\d([ T]([01]\d|2[0-3]):\d\d(:\d\d(\.\d+)?Z?)?)?'";
const DATE: &str = "%Y-%m-%d";
/// The start of 1970 in milliseconds since Julian day 0, in which SQLite counts time.
const UNIX_EPOCH: i64 = 210_866_760_000_000;

pub(crate) const NAMES: [&str; 6] = [
    "date",
    "time",
    "datetime",
    "strftime",
    "unixepoch",
    "julianday",
];

/// What a version of SQLite does with the fraction of a second.
#[derive(Clone, Copy, PartialEq)]
enum Fractions {
    /// It caps a fraction at 0.999, so that it cannot round up to the next second.
    Truncated,
    /// It may round a fraction up to the next second.
    Rounded,
}

/// Translates a function in `NAMES`, if both systems compute it alike.
pub(crate) fn call(name: &str, arguments: &[Value], routed: Option<&Query>) -> Option<Value> {
    let (format, arguments) = match name {
        "date" => (DATE, arguments),
        "time" => ("%H:%M:%S", arguments),
        "datetime" => ("%Y-%m-%d %H:%M:%S", arguments),
        "unixepoch" => ("%s", arguments),
        "julianday" => ("%J", arguments),
        // This is `strftime`, whose first argument is the format, and must be a constant.
        _ => (arguments.first()?.constant_text()?, &arguments[1..]),
    };
    let (time, modifiers) = arguments.split_first()?;

    // A routed query reports how its SQLite treats fractions. A view follows current versions.
    let fractions = if routed.is_none_or(|query| query.truncates_times) {
        Fractions::Truncated
    } else {
        Fractions::Rounded
    };
    // Without modifiers, SQLite's rounding to milliseconds can be reproduced. Otherwise, `evaluate`
    // makes a routed query fail where that rounding could matter.
    let rounds = name == "julianday"
        && modifiers.is_empty()
        && !is_now(time)
        && routed.is_none_or(|query| query.rounds_to_milliseconds);
    let evaluated = if rounds {
        to_milliseconds(time, fractions)?
    } else {
        evaluate(format, time, modifiers, fractions)?
    };

    Some(formatted(
        Output::of(name, format)?,
        &evaluated,
        range_check(time),
    ))
}

/// The form in which a function returns its time.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Output<'f> {
    Date,
    DateTime,
    /// The seconds since 1970, as an integer.
    UnixSeconds,
    /// The same number as a text.
    UnixSecondsText,
    JulianDay,
    /// A text in a format that means the same in DuckDB's `strftime`.
    Text(&'f str),
}

impl<'f> Output<'f> {
    /// Returns `None` if DuckDB cannot reproduce the format.
    fn of(function: &str, format: &'f str) -> Option<Output<'f>> {
        let is_portable = format
            .split('%')
            .skip(1)
            .all(|rest| rest.starts_with(['Y', 'm', 'd', 'H', 'M', 'S', 'j', 'w', 'W']));
        match (function, format) {
            (_, DATE) => Some(Output::Date),
            ("datetime", _) => Some(Output::DateTime),
            ("unixepoch", _) => Some(Output::UnixSeconds),
            (_, "%s") => Some(Output::UnixSecondsText),
            ("julianday", _) => Some(Output::JulianDay),
            _ if is_portable && !format.is_empty() => Some(Output::Text(format)),
            _ => None,
        }
    }
}

/// Converts a DATE or a TIMESTAMP to a function's result. `checked` adds the check of its range.
fn formatted(output: Output<'_>, time: &Sql, checked: impl Fn(&Sql) -> Sql) -> Value {
    let seconds = || {
        sql!(
            "(epoch_ms(date_trunc('second', {})) // 1000)",
            checked(&sql!("CAST({time} AS TIMESTAMP)"))
        )
    };
    match output {
        Output::Date => Value::new(Class::Time(TimeFormat::DATE), sql!("CAST({time} AS DATE)")),
        Output::DateTime => Value::new(
            Class::Time(TimeFormat::SECONDS),
            sql!("date_trunc('second', CAST({time} AS TIMESTAMP))"),
        ),
        Output::UnixSeconds => Value::new(Class::Integer, seconds()),
        Output::UnixSecondsText => Value::new(Class::Text, sql!("CAST({} AS VARCHAR)", seconds())),
        // The Julian day is SQLite's count of milliseconds, divided by those of a day.
        Output::JulianDay => Value::new(
            Class::Real,
            sql!(
                "(CAST(epoch_ms({}) + {UNIX_EPOCH} AS DOUBLE) / 86400000)",
                checked(time)
            ),
        ),
        Output::Text(format) => {
            Value::new(Class::Text, sql!("strftime({time}, {})", literal(format)))
        }
    }
}

/// Returns true for `'now'` in a view. In a routed query, SQLite reads the clock.
fn is_now(time: &Value) -> bool {
    !time.is_routed
        && time
            .constant_text()
            .is_some_and(|text| text.eq_ignore_ascii_case("now"))
}

/// Returns a DATE or a TIMESTAMP that agrees with SQLite's time in the fields of `format`.
fn evaluate(format: &str, time: &Value, modifiers: &[Value], fractions: Fractions) -> Option<Sql> {
    let is_epoch = |modifier: &Value| modifier.constant_text() == Some("unixepoch");
    let sql = &time.sql;
    let is_routed = time.is_routed;
    // Convert the argument to a time, which may consume the first modifier.
    let (mut parsed, has_fraction, steps) = match (time.class, modifiers) {
        (_, steps) if is_now(time) => (Sql::new(view_clock::NOW), false, steps),
        (Class::Ordered(ColumnType::Date | ColumnType::Timestamp) | Class::Instant, steps) => {
            (sql.clone(), true, steps)
        }
        (Class::Time(format), steps) => (sql.clone(), format.has_fraction(), steps),
        // The modifier `unixepoch` says that the number is seconds since 1970.
        (Class::Integer, [first, steps @ ..]) if is_epoch(first) => (
            range_check(time)(&sql!("make_timestamp({sql} * 1000000)")),
            false,
            steps,
        ),
        (Class::Real | Class::Numeric, [first, steps @ ..]) if is_epoch(first) => {
            // Round to whole milliseconds since Julian day 0, as SQLite does.
            let julian = sql!("CAST(trunc({sql} * 1000 + {UNIX_EPOCH} + 0.5) AS BIGINT)");
            let from_epoch =
                range_check(time)(&sql!("make_timestamp(({julian} - {UNIX_EPOCH}) * 1000)"));
            // Older versions may lose a millisecond when they add months to a time with a fraction,
            // so the fraction counts only if modifiers follow.
            (from_epoch, !steps.is_empty(), steps)
        }
        // `parse` does not read the clock, so an expression that mentions `'now'` is refused.
        (Class::Text | Class::Json, steps) if !sql.to_ascii_lowercase().contains("'now'") => {
            (parse(&time.text().ok()?, is_routed), true, steps)
        }
        _ => return None,
    };

    if is_routed
        && has_fraction
        && let Some(may_round) = rounding_risk(format, &parsed, time.class, steps, fractions)
    {
        // `unless` raises an error for such a time, after which SQLite runs the query.
        parsed = guard::unless(
            &may_round,
            "SQLite may round a fraction of a second",
            &parsed,
        );
    }
    for step in steps {
        parsed = modified(&parsed, step)?;
    }
    Some(parsed)
}

/// Returns a predicate for the times whose result may depend on SQLite's version, if there are any.
///
/// Versions of SQLite differ in when they round to milliseconds. That can change the second after a
/// modifier, and otherwise only the fields that derive from the Julian day.
fn rounding_risk(
    format: &str,
    time: &Sql,
    class: Class,
    steps: &[Value],
    fractions: Fractions,
) -> Option<Sql> {
    // The Julian day shows the fraction itself, so any fraction is a risk.
    if format == "%J" {
        return Some(sql!("microsecond({time}) % 1000000 <> 0"));
    }
    // This SQLite never rounds up to the next second. Only a text remains a risk, because it may
    // have more digits than DuckDB's microseconds.
    if fractions == Fractions::Truncated && !matches!(class, Class::Text | Class::Json) {
        return None;
    }

    // From this number of microseconds on, SQLite may reach the next second.
    let limit = if fractions == Fractions::Truncated {
        999_999
    } else {
        999_499
    };
    let discards_clock = steps.first().and_then(start_of).is_some();
    let involves_clock = format.contains(['H', 'M', 'S']) || steps.iter().any(shifts_clock);
    let may_change_second = format == "%s" || (!steps.is_empty() && involves_clock);
    // If the result does not show the second, only rounding up across midnight can change it.
    if may_change_second && !discards_clock {
        Some(sql!("microsecond({time}) % 1000000 >= {limit}"))
    } else {
        Some(sql!("CAST({time} AS TIME) >= TIME '23:59:59.{limit}'"))
    }
}

/// Rounds a time with the floating-point operations of SQLite's `computeJD`.
fn to_milliseconds(time: &Value, fractions: Fractions) -> Option<Sql> {
    let time = match time.class {
        Class::Time(format) if !format.has_fraction() => return Some(time.sql.clone()),
        Class::Time(_)
        | Class::Instant
        | Class::Ordered(ColumnType::Date | ColumnType::Timestamp) => time.sql.clone(),
        // A view is parsed in plain SQL, and a routed query by the extension's function.
        Class::Text | Class::Json if !time.is_routed => parse(&time.text().ok()?, false),
        Class::Text | Class::Json => {
            // DuckDB keeps six digits of a fraction, so a longer text makes the query fail.
            let text = time.text().ok()?;
            let is_finer = sql!("strlen({text}) > {}", "YYYY-MM-DD HH:MM:SS.SSSSSS".len());
            guard::unless(
                &is_finer,
                "SQLite may round a fraction of a second",
                &parse(&text, true),
            )
        }
        _ => return None,
    };
    // A truncating SQLite caps the fraction at 0.999, so that it cannot round up to a second.
    let limit = if fractions == Fractions::Truncated {
        999_000
    } else {
        999_999
    };
    let fraction = sql!("CAST(least(microsecond({time}) % 1000000, {limit}) AS DOUBLE) / 1000000");
    let milliseconds = sql!("CAST(trunc((second({time}) + {fraction}) * 1000 + 0.5) AS BIGINT)");
    // Replace the seconds and their fraction, which `microsecond` returns together.
    Some(sql!(
        "make_timestamp(epoch_us({time}) - microsecond({time}) + {milliseconds} * 1000)"
    ))
}

/// Returns the function that checks a time's year. A view's must work without the extension.
fn range_check(time: &Value) -> fn(&Sql) -> Sql {
    if time.is_routed {
        within_years
    } else {
        view_clock::within_years
    }
}

/// Returns true if a modifier may add hours, minutes or seconds. One that is not constant may.
fn shifts_clock(modifier: &Value) -> bool {
    modifier.constant_text().is_none_or(|text| {
        ["hour", "minute", "second"]
            .iter()
            .any(|unit| text.contains(unit))
    })
}

/// Returns the unit of a constant modifier such as `start of month`.
fn start_of(modifier: &Value) -> Option<&str> {
    modifier
        .constant_text()?
        .strip_prefix("start of ")
        .filter(|unit| ["day", "month", "year"].contains(unit))
}

/// Parses a text as a time. A view must also work without the extension, so it uses plain SQL.
fn parse(text: &Sql, is_routed: bool) -> Sql {
    if is_routed {
        return sql!("make_timestamp({PARSE}({text}))");
    }
    let message = sql!("'this view of SQLite reads only ISO 8601 times in UTC, not ' || {text}");
    sql!(
        "CAST(CASE WHEN regexp_full_match({text}, {ISO_TIME}) THEN {text} WHEN {text} <> '' THEN error({message}) END AS TIMESTAMP)"
    )
}

/// Applies a modifier such as `start of day` or `+1 month`.
fn modified(time: &Sql, modifier: &Value) -> Option<Sql> {
    if let Some(unit) = start_of(modifier) {
        return Some(sql!("date_trunc({}, {time})", literal(unit)));
    }
    if let Some(text) = modifier.constant_text() {
        if !modifier.is_routed {
            return view_clock::modified(time, text);
        }
        // Refuse a constant modifier now if it would fail at run time. The start of 1970 serves as
        // the time to try it on.
        if modify(0, text).is_err() {
            return None;
        }
    }
    let text = modifier.text().ok()?;
    Some(sql!("make_timestamp({MODIFY}(epoch_us({time}), {text}))"))
}

/// Converts a DATE or a TIMESTAMP to a TIMESTAMP, and fails outside the years 1000 to 9999.
pub(crate) fn within_years(time: &Sql) -> Sql {
    sql!("make_timestamp({WITHIN_YEARS}(epoch_us({time})))")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_follows_from_the_function_and_its_format() {
        for (function, format, expected) in [
            ("date", DATE, Some(Output::Date)),
            ("strftime", DATE, Some(Output::Date)),
            ("datetime", "%Y-%m-%d %H:%M:%S", Some(Output::DateTime)),
            ("unixepoch", "%s", Some(Output::UnixSeconds)),
            ("strftime", "%s", Some(Output::UnixSecondsText)),
            ("julianday", "%J", Some(Output::JulianDay)),
            ("time", "%H:%M:%S", Some(Output::Text("%H:%M:%S"))),
            ("strftime", "week %W", Some(Output::Text("week %W"))),
            ("strftime", "%J", None),
            ("strftime", "%Y %f", None),
            ("strftime", "100%%", None),
            ("strftime", "", None),
        ] {
            assert_eq!(
                Output::of(function, format),
                expected,
                "{function}, {format}"
            );
        }
    }
}
