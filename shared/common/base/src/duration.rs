//! Parses and formats the durations of all options.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// As in DuckDB's `epoch()`, a month has 30 days and a year 365.25.
const MONTH: Duration = Duration::from_millis(30 * DAY_MS);
const YEAR: Duration = Duration::from_millis(365 * DAY_MS + DAY_MS / 4);

/// Parses text such as `200ms`, `1.5 days` or `1 hour 30 minutes`, or a DuckDB `INTERVAL` cast to
/// text. Only zero needs no unit. Returns `None` for negative durations and invalid text.
pub fn parse(text: &str) -> Option<Duration> {
    let text = text.trim().to_ascii_lowercase();
    if text == "0" {
        return Some(Duration::ZERO);
    }
    parse_span(&text).or_else(|| parse_fractional(&text))
}

/// Parses a number with a fraction and one unit. jiff accepts fractions only of hours and smaller
/// units, so the whole part and the fraction are converted separately.
fn parse_fractional(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
    let (whole, fraction) = number.trim_end().split_once('.')?;
    let fraction: f64 = format!("0.{fraction}").parse().ok()?;
    // An exponent, as in `1.5e9`, can make the fraction larger than one.
    if fraction >= 1.0 || whole.starts_with('-') {
        return None;
    }
    let whole = parse_span(&format!("{whole}{unit}"))?;
    let one_unit = parse_span(&format!("1{unit}"))?;
    Some(whole + one_unit.mul_f64(fraction))
}

/// Parses whole units with jiff. A negative part fails its conversion, and gives `None`.
fn parse_span(text: &str) -> Option<Duration> {
    let span: Span = text.parse().ok()?;
    let years = u32::try_from(span.get_years()).ok()?;
    let months = u32::try_from(span.get_months()).ok()?;
    // jiff cannot convert years and months without a date, so they are added separately.
    let rest = span
        .years(0)
        .months(0)
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .ok()?;
    Some(YEAR * (years + months / 12) + MONTH * (months % 12) + Duration::try_from(rest).ok()?)
}

/// Parses the value of the option `name` like [`parse`].
///
/// # Errors
/// Fails with a message that names the option if the text is invalid or less than `min`.
pub fn parse_option(name: &str, text: &str, min: Duration) -> Result<Duration, String> {
    if let Some(duration) = parse(text)
        && duration >= min
    {
        return Ok(duration);
    }
    let bound = if min.is_zero() {
        String::new()
    } else {
        format!(" of at least {}", format(min))
    };
    Err(format!(
        "{name} must be a duration{bound}, such as '1 minute'; got '{text}'"
    ))
}

/// Formats a duration in the largest unit that divides its milliseconds, such as `90 minutes`.
pub fn format(duration: Duration) -> String {
    let ms = duration.as_millis();
    if ms == 0 {
        return "0 seconds".to_owned();
    }
    let units = [
        (u128::from(DAY_MS), "day"),
        (3_600_000, "hour"),
        (60_000, "minute"),
        (1000, "second"),
    ];
    match units.into_iter().find(|(unit, _)| ms.is_multiple_of(*unit)) {
        Some((unit, name)) if ms == unit => format!("1 {name}"),
        Some((unit, name)) => format!("{} {name}s", ms / unit),
        None => format!("{ms} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip() {
        for (text, formatted) in [
            ("0", "0 seconds"),
            ("0 ms", "0 seconds"),
            ("200ms", "200 ms"),
            ("60000 ms", "1 minute"),
            (" 1 Hour 30 MINUTES ", "90 minutes"),
            ("1.5 days", "36 hours"),
            ("1 month", "30 days"),
            ("48 months", "1461 days"),
            ("31536000000 seconds", "365000 days"),
            ("PT5S", "5 seconds"),
            ("00:00:00", "0 seconds"),
            ("00:00:00.05", "50 ms"),
            ("1000:00:00", "1000 hours"),
            ("1 year 2 months 3 days 18:00:00", "429 days"),
        ] {
            assert_eq!(
                parse(text).map(format).as_deref(),
                Some(formatted),
                "{text}"
            );
            assert_eq!(parse(formatted), parse(text), "{text}");
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        let huge = "9223372036854775807 seconds";
        for text in [
            "",
            "5",
            "1.5",
            "days",
            "-1 seconds",
            "-0.5 days",
            "1 month ago",
            "1.5e99 days",
            huge,
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(
            parse_option("refresh", "200 ms", Duration::from_secs(1)).unwrap_err(),
            "refresh must be a duration of at least 1 second, such as '1 minute'; got '200 ms'"
        );
    }
}
