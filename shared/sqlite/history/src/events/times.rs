//! Reads the numbers in columns of dates and times, whose unit no declaration gives.
//!
//! Change events write a date as days since 1970, and a time or a timestamp as microseconds.

use maniac_base::Value;
use maniac_types::ColumnType;
use maniac_types::convert::{Cell, Fitted, fit};
use maniac_types::time::{MICROS_PER_DAY, YEAR_1, YEAR_10000, timestamp_of_number};

use super::format::TimeUnit;

/// A smaller positive number that is no Julian day is more likely a year or a duration.
const MIN_MILLISECONDS: i64 = 86_400_000;

/// Returns the unit that a number's size suggests. Zero is the same time in both units.
pub(crate) fn apparent_unit(value: &Value<'_>) -> Option<TimeUnit> {
    let number = value.as_integer()?;
    // This accepts Julian days, and seconds since 1970 within a plausible range of years.
    if timestamp_of_number(number as f64).is_some() {
        Some(TimeUnit::Seconds)
    } else if (0..MIN_MILLISECONDS).contains(&number) {
        None
    } else {
        Some(TimeUnit::Milliseconds)
    }
}

/// Like `fit`, but reads the integers of dates and times in `unit`.
pub(crate) fn fit_in_unit<'a>(
    value: &'a Value<'_>,
    kind: ColumnType,
    unit: TimeUnit,
) -> Option<Fitted<'a>> {
    use ColumnType::{Date, Time, Timestamp};
    let milliseconds = match (kind, value, unit) {
        (Date | Time | Timestamp, Value::Integer(number), TimeUnit::Milliseconds) => number,
        (Date | Timestamp, Value::Integer(number), TimeUnit::Auto)
            if *number == 0 || apparent_unit(value) == Some(TimeUnit::Milliseconds) =>
        {
            number
        }
        _ => return fit(value, kind),
    };

    let micros = milliseconds.checked_mul(1000)?;
    let day = micros.div_euclid(MICROS_PER_DAY);
    if !(YEAR_1..YEAR_10000).contains(&day) {
        return None;
    }
    let number = match kind {
        // A date must be a midnight, and a time must lie within the first day.
        Date if micros % MICROS_PER_DAY != 0 => return None,
        Date => day,
        Time if day != 0 => return None,
        _ => micros,
    };
    Some(Fitted::Cell(Cell::Integer(number)))
}
