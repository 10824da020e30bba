//! Checks the times that name a version, and reports which version a time has chosen.
//!
//! The SQL functions read a time without a zone as UTC, as SQLite does. An operator reads it off
//! the local clock, so the command refuses a time that the two would understand differently.

use std::path::Path;

use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use maniac_base::Kind;
use sqlite_maniac::rusqlite::Connection;

use crate::args::Selection;
use crate::context::{Context, Session};
use crate::failure::{Failure, Result};
use crate::output::service_log::log;

/// A zone with summer time has different offsets at two times that are this far apart.
const HALF_YEAR: SignedDuration = SignedDuration::from_hours(183 * 24);

/// The ways in which an argument can name a time.
enum Time {
    /// It has an offset, or is an age such as `2 hours ago`.
    Exact(Timestamp),
    WithoutZone(DateTime),
}

impl Time {
    /// Returns `None` for a version number or a tag.
    fn parse(text: &str) -> Option<Time> {
        let text = text.trim();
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
    fn timestamp(&self) -> Option<Timestamp> {
        match self {
            Time::Exact(time) => Some(*time),
            Time::WithoutZone(time) => TimeZone::UTC.to_timestamp(*time).ok(),
        }
    }
}

/// Accepts a version, a tag, or a time whose zone is certain.
pub(crate) fn zoned_version(text: &str) -> std::result::Result<String, String> {
    let Some(Time::WithoutZone(time)) = Time::parse(text) else {
        return Ok(text.to_owned());
    };
    // The name of a zone in brackets is parsed, and would then be ignored, so refuse it.
    if text.contains('[') {
        return Err("a zone's name is not supported: write its offset, such as +02:00".to_owned());
    }
    let offset = local_offset(time)?;
    let offset_in_other_season = local_offset(time.saturating_sub(HALF_YEAR))?;
    // A zone that equals UTC only in winter is not UTC, so both seasons are checked.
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
pub(crate) fn past_version(text: &str) -> std::result::Result<String, String> {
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

/// Like [`past_version`], for an argument that may also be the name of a branch.
pub(crate) fn check_unless_branch(session: &Session, text: &str) -> Result {
    let Err(reason) = past_version(text) else {
        return Ok(());
    };
    if is_branch(session, text)? {
        return Ok(());
    }
    Err(Failure::new(Kind::Input, format!("'{text}': {reason}")))
}

/// Returns true if a branch has this name, which takes precedence over a time.
pub(crate) fn is_branch(session: &Session, text: &str) -> Result<bool> {
    let count = session.value(
        "SELECT count(*) FROM maniac_branches WHERE name = ?",
        [text],
    )?;
    Ok(count == 1)
}

/// Returns the offset of this machine's zone at a local time. SQLite asks the C library for it.
fn local_offset(time: DateTime) -> std::result::Result<Offset, String> {
    const SQL: &str = "SELECT strftime('%s', ?1) - strftime('%s', ?1, 'utc')";
    let text = time.strftime("%Y-%m-%d %H:%M:%S").to_string();
    let seconds = Connection::open_in_memory()
        .and_then(|connection| connection.query_row(SQL, [text], |row| row.get(0)))
        .map_err(|_| {
            "this machine's zone is unknown at that time: add Z or an offset".to_owned()
        })?;
    Offset::from_seconds(seconds).map_err(|error| error.to_string())
}

/// Logs the version of a store that a selection means, if it is a time.
pub(crate) fn report_selection(context: &Context, store: &Path, selection: &Selection) {
    let Some(at) = selection.at.as_deref() else {
        return;
    };
    if Time::parse(at).is_none() {
        return;
    }
    // If the version cannot be opened, the command itself reports why.
    if let Ok(database) = context.locate(store)
        && let Ok(branch) = database.read(selection.branch.as_deref(), Some(at))
    {
        let session = Session::new(branch);
        if let Ok(version) = session.head() {
            report(
                context,
                &store.display().to_string(),
                at,
                version,
                Some(&session),
            );
        }
    }
}

/// Logs the newest version of a `store` that was restored from `source`, if `at` is a time.
pub(crate) fn report_restore(
    context: &Context,
    source: &str,
    at: &str,
    store: &Path,
    version: i64,
) {
    if Time::parse(at).is_some() {
        // A store can be restored without its key, but not read. The message then lacks the time of
        // the commit.
        let session = context.read_store(store).ok();
        report(context, source, at, version, session.as_ref());
    }
}

/// Logs that the time `at` has chosen `version`. With a session, it adds the time of that commit.
fn report(context: &Context, subject: &str, at: &str, version: i64, session: Option<&Session>) {
    const COMMIT_TIME: &str = "SELECT time FROM maniac_log WHERE version = ?";
    let Some(time) = Time::parse(at).and_then(|time| time.timestamp()) else {
        return;
    };
    let mut message = format!("the newest version at {time:.3} is {version}");
    if let Some(session) = session
        && let Ok(serde_json::Value::String(committed_at)) = session.value(COMMIT_TIME, [version])
    {
        message += &format!(", which was committed at {committed_at}");
    }
    log(context, "info", subject, &message);
}
