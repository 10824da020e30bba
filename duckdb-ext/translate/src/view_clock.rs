//! Computes `'now'` and modifiers in plain SQL, so that a view works without the extension.

use maniac_model::sql::{Sql, sql};

use crate::guard;

/// Each modifier multiplies the length of the translation, so it is refused beyond this length.
const MAX_BYTES: usize = 64 << 10;

/// The current TIMESTAMP in whole milliseconds.
pub(crate) const NOW: &str = "make_timestamp(epoch_ms(now()) * 1000)";

/// Applies the modifiers that `runtime::time::modify` knows: `weekday N`, and a whole number of a
/// unit such as `-3 days`. Returns `None` for any other.
pub(crate) fn modified(time: &Sql, modifier: &str) -> Option<Sql> {
    if time.len() > MAX_BYTES {
        return None;
    }
    let (count, unit) = modifier.split_once(' ')?;
    // Advance to the next such weekday, unless the time is on one. Adding 7 keeps the remainder
    // from being negative.
    if let ("weekday", &[day @ b'0'..=b'6']) = (count, unit.as_bytes()) {
        let days = sql!(
            "CAST(({} - dayofweek({time})) % 7 AS INTEGER)",
            i64::from(day - b'0') + 7
        );
        return Some(within_years(&sql!("({time} + to_days({days}))")));
    }
    let count = i64::from(count.parse::<i32>().ok()?);
    let unit = unit.strip_suffix('s').unwrap_or(unit);
    if let "month" | "year" = unit {
        // SQLite carries the days that a shorter month lacks into the next one, so the months are
        // added to the first day of the month.
        let months = if unit == "year" { 12 * count } else { count };
        let days = sql!("to_days(CAST(day({time}) - 1 AS INTEGER))");
        return Some(within_years(&sql!(
            "({time} - {days} + to_months({months}) + {days})"
        )));
    }
    let seconds = match unit {
        "second" => 1,
        "minute" => 60,
        "hour" => 3600,
        "day" => 86_400,
        _ => return None,
    };
    Some(within_years(&sql!(
        "({time} + to_seconds({}))",
        count * seconds
    )))
}

/// Returns `time` with a check that fails at run time outside the years 1000 to 9999.
pub(crate) fn within_years(time: &Sql) -> Sql {
    let is_outside = sql!("{time} NOT BETWEEN TIMESTAMP '1000-01-01' AND TIMESTAMP '9999-12-31'");
    guard::unless(
        &is_outside,
        "it computes a time outside the years 1000 to 9999",
        time,
    )
}
