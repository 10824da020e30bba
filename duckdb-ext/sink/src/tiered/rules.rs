//! The options of a tiered mirror.

use std::time::Duration;

use maniac_model::config::Tiers;
use maniac_model::schema::Pairs;
use maniac_model::schema::time::date_text;

/// The parsed tiering options.
#[derive(Clone, Debug, PartialEq)]
pub struct TierRules {
    /// The options as the user wrote them.
    pub given: Tiers,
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

/// The parameters of the temperature model.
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
#[derive(Clone, Debug, PartialEq)]
pub struct WarmUpRule {
    every: Every,
    /// How long before the season its rows become hot.
    lead: Duration,
    /// The SQL predicate, as the user wrote it.
    pub condition: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Every {
    Day,
    /// Months count from January = 0, and weekdays from Monday = 0.
    Month(usize),
    Weekday(usize),
}

const MONTHS: &str =
    "january february march april may june july august september october november december";
const WEEKDAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";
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
        let Some((when, condition)) = scheduled.filter(|(when, _)| when.starts_with("every "))
        else {
            return Ok(WarmUpRule {
                every: Every::Day,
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
        let among = |names: &str| names.split(' ').position(|known| known == name);
        let every = among(MONTHS)
            .map(Every::Month)
            .or_else(|| among(WEEKDAYS).map(Every::Weekday));
        let every = every.ok_or_else(|| {
            format!("'{when}' is not a valid schedule: name a month or a day of the week")
        })?;
        Ok(WarmUpRule {
            every,
            lead,
            condition: condition.to_string(),
        })
    }

    /// Returns `now_ms` during the season, the season's start during the lead time, and otherwise
    /// `None`. Times are Unix times in milliseconds, and schedules use UTC.
    pub fn time_in_season(&self, now_ms: i64) -> Option<i64> {
        let times = (now_ms.div_euclid(DAY_MS)..).map(|day| now_ms.max(day * DAY_MS));
        times
            .take_while(|time| Duration::from_millis(time.abs_diff(now_ms)) <= self.lead)
            .find(|time| self.has(*time))
    }

    fn has(&self, time_ms: i64) -> bool {
        let day = time_ms.div_euclid(DAY_MS);
        match self.every {
            Every::Day => true,
            Every::Month(month) => {
                date_text(day).is_some_and(|date| date[5..7].parse() == Ok(month + 1))
            }
            // 1970-01-01 was a Thursday.
            Every::Weekday(weekday) => (day + 3).rem_euclid(7) as usize == weekday,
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
        assert!(
            has("every January: true", 1)
                && !has("every January: true", 2)
                && has("Every february : true", 2)
        );
        assert!(has("every Friday: true", 7) && !has("every Friday: true", 1));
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
        let (friday, lead) = (20_483 * DAY_MS, 3 * DAY_MS / 2);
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
