//! The retention setting and tags, which determine how much history a store keeps.

use std::fmt;

use maniac_base::{BranchId, Version, duration};

use crate::error::StoreError;

/// The amount of history to keep, in addition to the versions that tags and branches need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Keep every version that was current within this many milliseconds.
    Time(u64),
    /// Keep the newest version and this many before it.
    Versions(u64),
}

pub(crate) const DAY_MS: u64 = 24 * 60 * 60 * 1000;

impl Default for Retention {
    fn default() -> Retention {
        Retention::Time(7 * DAY_MS)
    }
}

/// Bytes of an encoded retention.
pub(crate) const RETENTION: usize = 9;
/// The first byte of an encoded retention.
const KIND_TIME: u8 = 0;
const KIND_VERSIONS: u8 = 1;

/// History is pruned in steps of `1 / STEPS` of the retention, so up to one step more is kept.
pub(crate) const STEPS: u64 = 8;

impl Retention {
    /// Returns the *retention step* in milliseconds: the interval at which history is pruned. For a
    /// time, it is an eighth of the retention, capped at a day and then raised to `min_ms`.
    /// Otherwise it is a day.
    pub fn step_ms(self, min_ms: u64) -> u64 {
        match self {
            Retention::Time(ms) => (ms / STEPS).min(DAY_MS).max(min_ms),
            Retention::Versions(_) => DAY_MS,
        }
    }

    /// Returns true if nothing before a version and its time is retained, given the head and the
    /// clock.
    pub(crate) fn starts_after(
        self,
        (version, time_ms): (Version, i64),
        (head, now_ms): (Version, i64),
    ) -> bool {
        match self {
            Retention::Versions(versions) => version.0 <= head.0.saturating_sub(versions),
            Retention::Time(ms) => time_ms <= now_ms.saturating_sub_unsigned(ms),
        }
    }

    /// Parses a number of versions, or a duration such as `30 days`.
    ///
    /// # Errors
    /// `BadRetention` for any other text.
    pub fn parse(text: &str) -> Result<Retention, StoreError> {
        let text = text.trim();
        if let Ok(versions) = text.parse() {
            return Ok(Retention::Versions(versions));
        }
        let bad = || StoreError::BadRetention {
            asked: text.to_owned(),
        };
        let time = duration::parse(text).ok_or_else(bad)?;
        Ok(Retention::Time(
            u64::try_from(time.as_millis()).map_err(|_| bad())?,
        ))
    }

    /// Encodes the kind (u8: 0 for time, 1 for versions) and the amount (u64).
    pub(crate) fn encode(self) -> [u8; RETENTION] {
        let (kind, amount) = match self {
            Retention::Time(ms) => (KIND_TIME, ms),
            Retention::Versions(versions) => (KIND_VERSIONS, versions),
        };
        let mut out = [0; RETENTION];
        out[0] = kind;
        out[1..].copy_from_slice(&amount.to_le_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Retention> {
        let (kind, amount) = bytes.split_first()?;
        let amount = u64::from_le_bytes(amount.try_into().ok()?);
        match *kind {
            KIND_TIME => Some(Retention::Time(amount)),
            KIND_VERSIONS => Some(Retention::Versions(amount)),
            _ => None,
        }
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Retention::Versions(1) => f.write_str("1 version"),
            Retention::Versions(versions) => write!(f, "{versions} versions"),
            Retention::Time(ms) => {
                f.write_str(&duration::format(std::time::Duration::from_millis(ms)))
            }
        }
    }
}

/// A named version, which is never pruned while the tag exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tag {
    /// The name, which is unique in the store.
    pub name: String,
    /// The tagged branch.
    pub branch: BranchId,
    /// The tagged version.
    pub version: Version,
    /// Milliseconds since 1970-01-01 UTC.
    pub created_ms: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations_and_version_counts() {
        for (text, expected, visible) in [
            ("30 days", Retention::Time(30 * DAY_MS), "30 days"),
            ("1 month", Retention::Time(30 * DAY_MS), "30 days"),
            ("2 weeks", Retention::Time(14 * DAY_MS), "14 days"),
            ("1 hour", Retention::Time(DAY_MS / 24), "1 hour"),
            ("90m", Retention::Time(90 * 60_000), "90 minutes"),
            ("1500 ms", Retention::Time(1500), "1500 ms"),
            ("0s", Retention::Time(0), "0 seconds"),
            ("0", Retention::Versions(0), "0 versions"),
            (" 1 ", Retention::Versions(1), "1 version"),
        ] {
            let retention = Retention::parse(text).unwrap();
            assert_eq!(
                (retention, retention.to_string().as_str()),
                (expected, visible),
                "{text}"
            );
            assert_eq!(Retention::decode(&retention.encode()), Some(expected));
        }
        for text in ["", "soon", "-1", "-3 days", "days"] {
            let error = Retention::parse(text).unwrap_err().to_string();
            assert!(
                error.contains("neither a number of versions nor a time"),
                "{text}: {error}"
            );
        }
        assert_eq!(Retention::decode(&[2; RETENTION]), None);
        assert_eq!(Retention::decode(&[0; 3]), None);
    }
}
