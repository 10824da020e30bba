//! Parses and checks the arguments that name a version by a time.
//!
//! The SQL functions read a time without a zone as UTC, as SQLite does. An operator reads it off
//! the local clock, so the command refuses a time that the two would understand differently.

use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use sqlite_maniac::rusqlite::Connection;

/// A zone with summer time has different offsets at two times that are this far apart.
const HALF_YEAR: SignedDuration = SignedDuration::from_hours(183 * 24);

/// The ways in which an argument can name a time.
pub(crate) enum Time {
    /// It has an offset, or is an age such as `2 hours ago`.
    Exact(Timestamp),
    WithoutZone(DateTime),
}

impl Time {
    /// Returns `None` for a version number or a tag.
    pub(crate) fn parse(text: &str) -> Option<Time> {
        let text = text.trim();
        let text = text.strip_suffix(" or before").unwrap_or(text);
        if text.parse::<u64>().is_ok() {
            return None;
        }
        if let Some(age) = text.strip_suffix(" ago") {
            let age = maniac_base::duration::parse(age)?;
            let time = Timestamp::now().checked_sub(age);
            return Some(Time::Exact(time.unwrap_or(Timestamp::UNIX_EPOCH)));
        }
        match text.parse() {
            Ok(time) => Some(Time::Exact(time)),
            Err(_) => text.parse().ok().map(Time::WithoutZone),
        }
    }

    /// Returns the time as the SQL functions understand it.
    pub(crate) fn timestamp(&self) -> Option<Timestamp> {
        match self {
            Time::Exact(time) => Some(*time),
            Time::WithoutZone(time) => TimeZone::UTC.to_timestamp(*time).ok(),
        }
    }
}

/// Accepts a version, a tag, or a time whose zone is certain.
pub(crate) fn zoned_version(text: &str) -> Result<String, String> {
    let Some(Time::WithoutZone(time)) = Time::parse(text) else {
        return Ok(text.to_owned());
    };
    // The name of a zone in brackets is parsed, and would then be ignored, so refuse it.
    if text.contains('[') {
        return Err("a zone's name is not supported: write its offset, such as +02:00".to_owned());
    }
    let offset = local_offset(time)?;
    let offset_in_other_season = local_offset(time.saturating_sub(HALF_YEAR))?;
    if offset.is_zero() && offset_in_other_season.is_zero() {
        return Ok(text.to_owned());
    }
    let local = offset
        .to_timestamp(time)
        .map_err(|error| error.to_string())?;
    Err(format!(
        "the time has no zone, and this machine's zone is not UTC. Write {} for local time, or \
         {time}Z for UTC",
        local.display_with_offset(offset)
    ))
}

/// Like [`zoned_version`], but also refuses a time in the future, which would select the newest
/// version whatever that contains.
pub(crate) fn past_version(text: &str) -> Result<String, String> {
    let version = zoned_version(text)?;
    let time = Time::parse(text).and_then(|time| time.timestamp());
    let now = Timestamp::now();
    match time {
        Some(time) if time > now => Err(format!(
            "{time} is in the future, since it is now {now:.0}. Check the time's zone, or leave the \
             time out to get the newest version"
        )),
        _ => Ok(version),
    }
}

/// Returns the offset of this machine's zone at a local time. SQLite asks the C library for it.
fn local_offset(time: DateTime) -> Result<Offset, String> {
    const SQL: &str = "SELECT strftime('%s', ?1) - strftime('%s', ?1, 'utc')";
    let text = time.strftime("%Y-%m-%d %H:%M:%S").to_string();
    let seconds = Connection::open_in_memory()
        .and_then(|connection| connection.query_row(SQL, [text], |row| row.get(0)))
        .map_err(|_| {
            "this machine's zone is unknown at that time: add Z or an offset".to_owned()
        })?;
    Offset::from_seconds(seconds).map_err(|error| error.to_string())
}
