//! The options of a tiered mirror, parsed and with their defaults.

use std::time::Duration;

use super::interval::Interval;
use super::options::{OptionError, Options, Tiers};
use crate::schema::Pairs;
use crate::schema::time::date_text;

const DEFAULT_COLD_AFTER: Duration = Duration::from_hours(30 * 24);
const DEFAULT_FLUSH_ROWS: u32 = 1_000_000;
const DEFAULT_FLUSH_INTERVAL: Duration = Duration::from_secs(5);
const DEFAULT_DIRTY_PERCENT: u32 = 5;
const DEFAULT_TEMPERATURE_ROWS: u32 = 10_000_000;
const DEFAULT_WEIGHTS: [(&str, u32); 3] = [("frequency", 6), ("recency", 4), ("size", 1)];

/// The parsed tiering options.
#[derive(Clone, Debug, PartialEq)]
pub struct TierRules {
    /// Rows younger than this stay in the hot tier.
    pub hot: Duration,
    /// The cold storage directory, and the age at which files move there.
    pub cold: Option<(String, Duration)>,
    /// The column that determines a row's age, by mirror table name.
    pub age_column: Pairs,
    /// Rules that keep rows hot regardless of their age, by mirror table name.
    pub warm_up: Pairs<WarmUpRule>,
    /// The lake is flushed when this many rows have changed.
    pub flush_rows: u64,
    /// The lake is flushed when the oldest unflushed change reaches this age.
    pub flush_interval: Duration,
    /// A file is rewritten when its share of deleted rows exceeds this ratio.
    pub dirty_ratio: f64,
    /// The policy for keeping frequently used rows hot, if enabled.
    pub temperature: Option<TemperaturePolicy>,
}

impl TierRules {
    /// Parses the section `[tiers]`. By default, the lake is flushed every five seconds, or at its
    /// own batch interval if that is longer.
    ///
    /// # Errors
    /// Returns the first option that is out of range, or that lacks another one.
    pub fn new(
        options: &Options,
        lake_batch_interval: Option<Duration>,
    ) -> Result<TierRules, OptionError> {
        let tiers = &options.tiers;
        let dirty_percent = tiers.dirty_percent.unwrap_or(DEFAULT_DIRTY_PERCENT);
        if dirty_percent > 100 {
            return Err(refusal(
                "dirty_percent",
                format!("{dirty_percent} is out of range: give 0 to 100"),
            ));
        }
        let flush_interval = match tiers.flush_interval {
            Some(interval) => at_least_a_second("flush_interval", interval)?,
            None => DEFAULT_FLUSH_INTERVAL.max(lake_batch_interval.unwrap_or_default()),
        };
        let mut warm_up = Pairs::default();
        for (table, text) in tiers.keep_hot.iter().flat_map(|rules| &rules.0) {
            let rule = WarmUpRule::parse(text).map_err(|reason| refusal("keep_hot", reason))?;
            warm_up.0.push((table.clone(), rule));
        }
        Ok(TierRules {
            hot: tiers
                .hot_for
                .map_or(Duration::ZERO, Interval::whole_seconds),
            cold: cold_storage(tiers)?,
            age_column: tiers.age_column.clone().unwrap_or_default(),
            warm_up,
            flush_rows: tiers.flush_rows.unwrap_or(DEFAULT_FLUSH_ROWS).into(),
            flush_interval,
            dirty_ratio: f64::from(dirty_percent) / 100.0,
            temperature: temperature_policy(tiers)?,
        })
    }
}

fn refusal(name: &str, message: impl Into<String>) -> OptionError {
    OptionError::new(format!("tiers.{name}"), message)
}

/// Refuses an interval below one second, and rounds any other up to whole seconds.
fn at_least_a_second(name: &str, interval: Interval) -> Result<Duration, OptionError> {
    if interval.0 < Duration::from_secs(1) {
        let given = maniac_base::duration::format(interval.0);
        let message =
            format!("must be a duration of at least 1 second, such as '1 minute'; got '{given}'");
        return Err(refusal(name, message));
    }
    Ok(interval.whole_seconds())
}

/// Returns the directory of cold storage and the age at which files move there, or `None` if the
/// mirror has no cold storage.
fn cold_storage(tiers: &Tiers) -> Result<Option<(String, Duration)>, OptionError> {
    let Some(path) = &tiers.cold_path else {
        if tiers.cold_after.is_some() {
            let message = "this says when files go to cold storage: give cold_path := 's3://bucket/prefix' too";
            return Err(refusal("cold_after", message));
        }
        return Ok(None);
    };
    // The lake's catalog stores this path, so it must not depend on the working directory.
    if !path.contains("://") && !path.starts_with('/') {
        return Err(refusal(
            "cold_path",
            format!("'{path}' is neither a URL nor an absolute path"),
        ));
    }
    // DuckDB's `read_blob` would treat this as a Hive partition, and fail with a fatal error.
    if path.to_ascii_lowercase().contains("/size=") {
        let message = format!("'{path}' has a folder size=..., which DuckDB can't read: rename it");
        return Err(refusal("cold_path", message));
    }
    // A `file://` URL with an absolute path is stored as that path.
    let local_path = path
        .strip_prefix("file://")
        .filter(|rest| rest.starts_with('/'));
    let directory = local_path.unwrap_or(path).trim_end_matches('/');
    let age = tiers
        .cold_after
        .map_or(DEFAULT_COLD_AFTER, Interval::whole_seconds);
    Ok(Some((directory.to_owned(), age)))
}

/// Returns `None` if no half-life is given, in which case reads are not counted.
fn temperature_policy(tiers: &Tiers) -> Result<Option<TemperaturePolicy>, OptionError> {
    const NEEDS_HALF_LIFE: &str =
        "this needs a half-life: give temperature_half_life := '1 hour' too";
    let Some(half_life) = tiers.temperature_half_life else {
        if tiers.temperature_rows.is_some() {
            return Err(refusal("temperature_rows", NEEDS_HALF_LIFE));
        }
        if tiers.temperature_weights.is_some() {
            return Err(refusal("temperature_weights", NEEDS_HALF_LIFE));
        }
        return Ok(None);
    };

    let mut weights = DEFAULT_WEIGHTS;
    for (name, weight) in tiers
        .temperature_weights
        .iter()
        .flat_map(|weights| &weights.0)
    {
        let Some((_, slot)) = weights
            .iter_mut()
            .find(|(factor, _)| factor.eq_ignore_ascii_case(name))
        else {
            let message = format!("there is no weight {name}, only frequency, recency and size");
            return Err(refusal("temperature_weights", message));
        };
        *slot = *weight;
    }
    // The weights are those of frequency, recency and size, in this order. Without the first two,
    // reads would not affect the temperature.
    if let [(_, 0), (_, 0), _] = weights {
        return Err(refusal(
            "temperature_weights",
            "frequency and recency can't both be 0",
        ));
    }
    Ok(Some(TemperaturePolicy {
        half_life_ms: at_least_a_second("temperature_half_life", half_life)?.as_millis() as i64,
        weights: weights.map(|(_, weight)| f64::from(weight)),
        rows: tiers
            .temperature_rows
            .unwrap_or(DEFAULT_TEMPERATURE_ROWS)
            .into(),
    }))
}

/// The parameters of the temperature model, which keeps frequently used rows in the hot tier.
///
/// The *temperature* of a range of rows measures how often and how recently it has been accessed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TemperaturePolicy {
    /// The time after which an access counts half as much.
    pub half_life_ms: i64,
    /// The weights of frequency, recency and size.
    pub weights: [f64; 3],
    /// The most rows that may be hot because of their temperature.
    pub rows: u64,
}

/// A predicate for rows to keep hot, with an optional schedule, as in `every January, 3 days
/// ahead: year(d) = year(now()) - 1`.
///
/// A *warm-up rule*, which the option `keep_hot` gives, keeps the rows that match its predicate in
/// the hot tier. It applies always, or during a *season*, which is a month or a weekday.
#[derive(Clone, Debug, PartialEq)]
pub struct WarmUpRule {
    every: Season,
    /// How long before the season its rows become hot.
    lead: Duration,
    /// The SQL predicate, as the user wrote it.
    pub condition: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
/// The days on which a warm-up rule is active.
enum Season {
    Day,
    /// Months count from January = 0, and weekdays from Monday = 0.
    Month(usize),
    Weekday(usize),
}

const MONTHS: &str =
    "january february march april may june july august september october november december";
const WEEKDAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";
/// The milliseconds of a day.
pub const DAY_MS: i64 = 24 * 60 * 60 * 1000;

impl WarmUpRule {
    /// Parses the schedule. The predicate is not validated.
    ///
    /// # Errors
    /// Returns a message if the schedule names neither a month nor a weekday, or if its lead time
    /// is invalid.
    pub fn parse(text: &str) -> Result<WarmUpRule, String> {
        let scheduled = text
            .trim_start()
            .split_once(':')
            .map(|(when, condition)| (when.to_lowercase(), condition));
        // A text that does not begin with `every ...:` is only a condition, which holds on all
        // days.
        let Some((when, condition)) = scheduled.filter(|(when, _)| when.starts_with("every "))
        else {
            return Ok(WarmUpRule {
                every: Season::Day,
                lead: Duration::ZERO,
                condition: text.to_string(),
            });
        };

        let (season, lead) = when.split_once(',').unwrap_or((&when, "0 days ahead"));
        let lead = lead
            .trim()
            .strip_suffix(" ahead")
            .and_then(maniac_base::duration::parse);
        let lead = lead.ok_or_else(|| {
            format!("'{when}' has no valid lead time: write '{season}, 3 days ahead'")
        })?;
        let name = season["every ".len()..].trim();
        let position_in = |names: &str| names.split(' ').position(|other| other == name);
        let every = if let Some(month) = position_in(MONTHS) {
            Season::Month(month)
        } else if let Some(weekday) = position_in(WEEKDAYS) {
            Season::Weekday(weekday)
        } else {
            return Err(format!(
                "'{when}' is not a valid schedule: name a month or a day of the week"
            ));
        };
        Ok(WarmUpRule {
            every,
            lead,
            condition: condition.to_string(),
        })
    }

    /// Returns `now_ms` during the season, the season's start during the lead time, and otherwise
    /// `None`. Times are Unix times in milliseconds, and schedules use UTC.
    pub fn time_in_season(&self, now_ms: i64) -> Option<i64> {
        // Try the present, and then the start of each following day within the lead time.
        let times = (now_ms.div_euclid(DAY_MS)..).map(|day| now_ms.max(day * DAY_MS));
        times
            .take_while(|time| Duration::from_millis(time.abs_diff(now_ms)) <= self.lead)
            .find(|time| self.has(*time))
    }

    /// Returns true if this time is on a day of the season.
    fn has(&self, time_ms: i64) -> bool {
        let day = time_ms.div_euclid(DAY_MS);
        match self.every {
            Season::Day => true,
            Season::Month(month) => {
                // The text has the form YYYY-MM-DD.
                date_text(day).is_some_and(|date| date[5..7].parse() == Ok(month + 1))
            }
            // Day 0 is 1970-01-01, a Thursday, which is weekday 3.
            Season::Weekday(weekday) => (day + 3).rem_euclid(7) as usize == weekday,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warm_up_schedules_are_months_or_weekdays() {
        // Friday, 2026-01-30.
        let friday = 20_483 * DAY_MS;
        let has =
            |text: &str, days: i64| WarmUpRule::parse(text).unwrap().has(friday + days * DAY_MS);

        assert!(has("every January: true", 1));
        assert!(!has("every January: true", 2));
        assert!(has("Every february : true", 2));
        assert!(has("every Friday: true", 7));
        assert!(!has("every Friday: true", 1));

        assert_eq!(
            WarmUpRule::parse("d::DATE > '2026-01-01'")
                .unwrap()
                .condition,
            "d::DATE > '2026-01-01'"
        );
        assert!(
            WarmUpRule::parse("every winter: true")
                .unwrap_err()
                .contains("name a month")
        );
    }

    #[test]
    fn a_lead_time_advances_only_the_start_of_a_season() {
        let friday = 20_483 * DAY_MS;
        let lead = 3 * DAY_MS / 2;
        let rule = WarmUpRule::parse("every Friday, 36 hours ahead: true").unwrap();

        let times = [-lead - 1, -lead, -1, DAY_MS - 1, DAY_MS]
            .map(|offset| rule.time_in_season(friday + offset));

        assert_eq!(
            times,
            [
                None,
                Some(friday),
                Some(friday),
                Some(friday + DAY_MS - 1),
                None
            ]
        );
        assert!(
            WarmUpRule::parse("every Friday, Monday: true")
                .unwrap_err()
                .contains("lead time")
        );
    }
}
