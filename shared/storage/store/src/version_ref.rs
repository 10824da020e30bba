//! Parses and formats references to points in history.

use maniac_base::Version;
use maniac_disk::Disk;
use maniac_disk::os::Os;

use crate::error::StoreError;

/// A point in a store's history. [`Refs::resolve`](crate::Refs::resolve) turns it into a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VersionRef {
    /// A version number.
    Version(Version),
    /// The state at this many milliseconds since 1970-01-01 UTC. A time in a gap has none.
    Time(i64),
    /// The last version that was recorded at or before such a time.
    AtOrBefore(i64),
    /// The name of a tag.
    Tag(String),
}

/// Follows a time to accept the last version before a gap.
const OR_BEFORE: &str = " or before";

impl VersionRef {
    /// Returns the reference as the bound of a range, which may lie in a gap.
    #[must_use]
    pub fn into_bound(self) -> VersionRef {
        match self {
            VersionRef::Time(ms) => VersionRef::AtOrBefore(ms),
            other => other,
        }
    }

    /// Returns the time, unless this is a version or a tag.
    pub fn time_ms(&self) -> Option<i64> {
        match self {
            VersionRef::Time(ms) | VersionRef::AtOrBefore(ms) => Some(*ms),
            VersionRef::Version(_) | VersionRef::Tag(_) => None,
        }
    }

    /// Parses a decimal version, an ISO-8601 date or time (UTC by default), an age such as
    /// `2 hours ago`, either of those followed by `or before`, or a tag name.
    ///
    /// # Errors
    /// `BadVersionRef` if the text is none of these.
    pub fn parse(text: &str) -> Result<VersionRef, StoreError> {
        let text = text.trim();
        if let Ok(version) = text.parse() {
            return Ok(VersionRef::Version(Version(version)));
        }
        if let Some(time) = text.strip_suffix(OR_BEFORE)
            && let Ok(VersionRef::Time(ms)) = VersionRef::parse(time)
        {
            return Ok(VersionRef::AtOrBefore(ms));
        }
        if let Some(age) = text
            .strip_suffix(" ago")
            .and_then(maniac_base::duration::parse)
        {
            let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            return Ok(VersionRef::Time(
                Os.now_ms().saturating_sub_unsigned(age_ms),
            ));
        }
        if let Some(ms) = parse_time(text) {
            return Ok(VersionRef::Time(ms));
        }
        if check_name(text).is_err() {
            return Err(StoreError::BadVersionRef {
                asked: text.to_owned(),
            });
        }
        Ok(VersionRef::Tag(text.to_owned()))
    }
}

/// Parses an ISO-8601 date or time as milliseconds since the Unix epoch. Without an offset, it is
/// in UTC.
fn parse_time(text: &str) -> Option<i64> {
    if let Ok(timestamp) = text.parse::<jiff::Timestamp>() {
        return Some(timestamp.as_millisecond());
    }
    let civil = text.parse::<jiff::civil::DateTime>().ok()?;
    let zoned = civil.to_zoned(jiff::tz::TimeZone::UTC).ok()?;
    Some(zoned.timestamp().as_millisecond())
}

/// Starts the name of every temporary branch. No other branch can have such a name, because it
/// begins with the [`RESERVED_PREFIX`](crate::RESERVED_PREFIX).
pub const TEMPORARY_PREFIX: &str = "maniac/temporary-";

/// Validates the name of a new branch or tag, and returns the reason if it is invalid.
pub(crate) fn check_new_name(name: &str) -> Result<(), &'static str> {
    check_name(name)?;
    if name.contains("..") {
        return Err("two dots would be parsed as a range, so use another separator");
    }
    match VersionRef::parse(name) {
        Ok(VersionRef::Tag(_)) => Ok(()),
        _ => Err("it would be parsed as a version or a time, so put a word before it"),
    }
}

/// Returns the reason if no branch or tag can have this name.
fn check_name(name: &str) -> Result<(), &'static str> {
    if name.is_empty() {
        Err("it is empty")
    } else if name.len() > 255 {
        Err("it has more than 255 bytes")
    } else if name.trim() != name || name.chars().any(char::is_control) {
        Err("it starts or ends with a space, or holds a control character")
    } else {
        Ok(())
    }
}

/// Formats milliseconds since the Unix epoch as ISO-8601 in UTC.
pub fn time_text(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms)
        .map_or_else(|_| ms.to_string(), |time| format!("{time:.3}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_versions_and_times() {
        let time = |text: &str| VersionRef::parse(text).unwrap();
        assert_eq!(time("17"), VersionRef::Version(Version(17)));
        assert_eq!(time("1970-01-01T00:00:01Z"), VersionRef::Time(1000));
        assert_eq!(time("1970-01-01 00:00:01.250"), VersionRef::Time(1250));
        assert_eq!(time("1970-01-01T01:00:00+01:00"), VersionRef::Time(0));
        assert_eq!(time("1970-01-02"), VersionRef::Time(86_400_000));
        assert_eq!(
            time("1970-01-02 or before"),
            VersionRef::AtOrBefore(86_400_000)
        );
        assert_eq!(time("yesterday"), VersionRef::Tag("yesterday".into()));
    }

    #[test]
    fn the_error_names_the_accepted_forms() {
        let error = VersionRef::parse("yester\nday").unwrap_err().to_string();
        assert!(
            error.contains("is neither a version nor an ISO-8601 time"),
            "{error}"
        );
    }

    #[test]
    fn a_new_name_has_no_other_meaning() {
        for (name, is_accepted) in [
            ("pr-3", true),
            ("3a", true),
            ("release 2024-02-29", true),
            ("3", false),
            ("+3", false),
            ("1..2", false),
            ("a...b", false),
            ("2024-02-29", false),
            ("2 hours ago", false),
            ("", false),
        ] {
            assert_eq!(check_new_name(name).is_ok(), is_accepted, "{name}");
        }
    }
}
