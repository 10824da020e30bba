//! What the user has chosen for a tiered mirror.

use std::time::Duration;

use crate::config::Tiers;
use crate::schema::Pairs;
use crate::schema::time::date_text;

#[derive(Clone, Debug, PartialEq)]
pub struct Rules {
    /// All of them as they were given.
    pub given: Tiers,
    /// Younger rows are in native tables too.
    pub hot: Duration,
    /// Where files go, and at what age.
    pub cold: Option<(String, Duration)>,
    /// The column that tells a row's age, by the names of tables in the mirror.
    pub age_by: Pairs,
    /// Rows that are hot whatever their age.
    pub warm_up: Pairs<Season>,
    /// The lake is flushed when so many rows have changed, or the first of them so long ago.
    pub flush_rows: u64,
    pub flush_after: Duration,
    /// A file is written anew when more than this part of its rows is deleted.
    pub dirty_ratio: f64,
    pub temperature: Option<Policy>,
}

/// How temperatures are computed, and how far they count.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Policy {
    pub half_life_ms: i64,
    /// Of frequency, recency and size.
    pub weights: [f64; 3],
    /// At most so many rows are hot by their temperature.
    pub rows: u64,
}

/// `every January: year(d) = year(now()) - 1`, or a condition alone, which holds all the time.
#[derive(Clone, Debug, PartialEq)]
pub struct Season {
    every: Every,
    pub condition: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Every {
    Day,
    /// From 0 for January, and for Monday.
    Month(usize),
    Weekday(usize),
}

const MONTHS: &str = "january february march april may june july august september october november december";
const WEEKDAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";
pub const DAY_MS: i64 = 24 * 60 * 60 * 1000;

impl Season {
    pub fn parse(text: &str) -> Result<Season, String> {
        let scheduled = text.trim_start().split_once(':').map(|(when, condition)| (when.to_lowercase(), condition));
        let Some((when, condition)) = scheduled.filter(|(when, _)| when.starts_with("every ")) else {
            return Ok(Season { every: Every::Day, condition: text.to_string() });
        };
        let name = when["every ".len()..].trim();
        let among = |names: &str| names.split(' ').position(|known| known == name);
        let every = among(MONTHS).map(Every::Month).or_else(|| among(WEEKDAYS).map(Every::Weekday));
        let every = every.ok_or_else(|| format!("'{when}' is no season: name a month or a day of the week"))?;
        Ok(Season { every, condition: condition.to_string() })
    }

    /// Whether a time, in ms since 1970, is in the season, in UTC.
    pub fn has(&self, time_ms: i64) -> bool {
        let day = time_ms.div_euclid(DAY_MS);
        match self.every {
            Every::Day => true,
            Every::Month(month) => date_text(day).is_some_and(|date| date[5..7].parse() == Ok(month + 1)),
            // 1970-01-01 was a Thursday.
            Every::Weekday(weekday) => (day + 3).rem_euclid(7) as usize == weekday,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seasons_are_months_or_days_of_the_week() {
        // Friday, 2026-01-30.
        let friday = 20_483 * DAY_MS;
        let has = |text: &str, days: i64| Season::parse(text).unwrap().has(friday + days * DAY_MS);
        assert!(has("every January: true", 1) && !has("every January: true", 2) && has("Every february : true", 2));
        assert!(has("every Friday: true", 7) && !has("every Friday: true", 1));
        assert_eq!(Season::parse("d::DATE > '2026-01-01'").unwrap().condition, "d::DATE > '2026-01-01'");
        assert!(Season::parse("every winter: true").unwrap_err().contains("name a month"));
    }
}
