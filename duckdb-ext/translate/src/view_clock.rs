//! Computes `'now'` and its modifiers in plain SQL, because a view must work without the extension.

use maniac_model::sql::{Sql, literal, sql};

use crate::guard;
use crate::value::Value;

/// Each modifier multiplies the length of the translation.
const MAX_BYTES: usize = 64 << 10;

/// Returns the current TIMESTAMP in whole seconds, after constant modifiers.
pub fn now(modifiers: &[Value]) -> Option<Sql> {
    let now = Sql::new("make_timestamp(epoch_us(now()) // 1000000 * 1000000)");
    modifiers
        .iter()
        .try_fold(now, |time, step| modified(&time, step.constant_text()?).filter(|sql| sql.len() <= MAX_BYTES))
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

pub fn within_years(time: &Sql) -> Sql {
    let is_outside = sql!("{time} NOT BETWEEN TIMESTAMP '1000-01-01' AND TIMESTAMP '9999-12-31'");
    guard::unless(&is_outside, "it computes a time outside the years 1000 to 9999", time)
}
