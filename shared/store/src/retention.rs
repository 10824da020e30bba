//! What is kept of a store's past: as much as its retention says, and each version that has a tag.

use std::fmt;

use maniac_base::{BranchId, Version};

use crate::error::StoreError;

/// How much of the past is kept, beside what tags and branches need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// What was current in the last so many milliseconds.
    Time(u64),
    /// The newest version, and so many before it.
    Versions(u64),
}

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

impl Default for Retention {
    fn default() -> Retention {
        Retention::Time(7 * DAY_MS)
    }
}

/// Bytes of an encoded retention.
pub(crate) const RETENTION: usize = 9;

/// The past goes in so many steps: a store keeps up to that part more than its retention asks for.
pub(crate) const STEPS: u64 = 8;

impl Retention {
    /// The time of such a step: at least `least_ms`, and a day at most.
    pub fn step_ms(self, least_ms: u64) -> u64 {
        match self {
            Retention::Time(ms) => (ms / STEPS).min(DAY_MS).max(least_ms),
            Retention::Versions(_) => DAY_MS,
        }
    }

    /// A number of versions, or a time such as `30 days`.
    pub fn parse(text: &str) -> Result<Retention, StoreError> {
        let text = text.trim();
        if let Ok(versions) = text.parse() {
            return Ok(Retention::Versions(versions));
        }
        let bad = || StoreError::BadRetention { asked: text.to_owned() };
        let span: jiff::Span = text.parse().map_err(|_| bad())?;
        let days = jiff::SpanRelativeTo::days_are_24_hours();
        let time = span.to_duration(days).map_err(|_| bad())?;
        Ok(Retention::Time(u64::try_from(time.as_millis()).map_err(|_| bad())?))
    }

    /// What it is (u8: 0 a time, 1 versions), and how much of it (u64).
    pub(crate) fn encode(self) -> [u8; RETENTION] {
        let (what, much) = match self {
            Retention::Time(ms) => (0, ms),
            Retention::Versions(versions) => (1, versions),
        };
        let mut out = [what; RETENTION];
        out[1..].copy_from_slice(&much.to_le_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Retention> {
        let (what, much) = bytes.split_first()?;
        let much = u64::from_le_bytes(much.try_into().ok()?);
        match what {
            0 => Some(Retention::Time(much)),
            1 => Some(Retention::Versions(much)),
            _ => None,
        }
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(DAY_MS, "day"), (60 * 60 * 1000, "hour"), (60 * 1000, "minute"), (1000, "second"), (1, "ms")];
        let (much, unit) = match *self {
            Retention::Versions(versions) => (versions, "version"),
            Retention::Time(0) => (0, "second"),
            Retention::Time(ms) => {
                let (unit, name) = units.into_iter().find(|(unit, _)| ms % unit == 0).expect("every time is whole ms");
                (ms / unit, name)
            }
        };
        let plural = if much == 1 || unit == "ms" { "" } else { "s" };
        write!(f, "{much} {unit}{plural}")
    }
}

/// A name for a version, which is kept as long as it has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tag {
    pub name: String,
    pub branch: BranchId,
    pub version: Version,
    /// Milliseconds since 1970-01-01 UTC.
    pub created_ms: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_people_write() {
        for (text, expected, shown) in [
            ("30 days", Retention::Time(30 * DAY_MS), "30 days"),
            ("2 weeks", Retention::Time(14 * DAY_MS), "14 days"),
            ("1 hour", Retention::Time(DAY_MS / 24), "1 hour"),
            ("90m", Retention::Time(90 * 60_000), "90 minutes"),
            ("1500 ms", Retention::Time(1500), "1500 ms"),
            ("0s", Retention::Time(0), "0 seconds"),
            ("0", Retention::Versions(0), "0 versions"),
            (" 1 ", Retention::Versions(1), "1 version"),
        ] {
            let retention = Retention::parse(text).unwrap();
            assert_eq!((retention, retention.to_string().as_str()), (expected, shown), "{text}");
            assert_eq!(Retention::decode(&retention.encode()), Some(expected));
        }
        for text in ["", "soon", "-1", "-3 days", "1 month", "days"] {
            let error = Retention::parse(text).unwrap_err().to_string();
            assert!(error.contains("neither a number of versions nor a time"), "{text}: {error}");
        }
        assert_eq!(Retention::decode(&[2; RETENTION]), None);
        assert_eq!(Retention::decode(&[0; 3]), None);
    }
}
