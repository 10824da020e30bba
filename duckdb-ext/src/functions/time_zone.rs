//! Warns of times without a zone, or refuses them, if the caller's session is not in UTC.
//!
//! See docs/design/mirrors.md#time-zones.

use std::sync::Arc;

use jiff::Timestamp;
use jiff::civil::DateTime;
use maniac_duckdb_host::Args;
use maniac_mirror::Mirror;
use maniac_model::error::{Error, Result};
use maniac_store::VersionRef;

/// The names of UTC in the time zone database, each of which may also have the prefix `Etc/`.
/// ICU gives `Etc/Unknown` to a machine whose zone it cannot find, and treats that as UTC too.
const UTC_NAMES: [&str; 10] = [
    "UTC",
    "UCT",
    "Universal",
    "Zulu",
    "GMT",
    "GMT0",
    "GMT+0",
    "GMT-0",
    "Greenwich",
    "Unknown",
];

/// Returns the caller's time zone, if it is known and is not UTC.
fn local_zone(caller_zone: Option<&str>) -> Option<&str> {
    let zone = caller_zone?;
    let name = zone.strip_prefix("Etc/").unwrap_or(zone);
    if UTC_NAMES.iter().any(|utc| utc.eq_ignore_ascii_case(name)) {
        return None;
    }
    Some(zone)
}

/// Returns the warning of an attach if the caller is known not to be in UTC, and one of these
/// mirrors has timestamps without a zone.
pub(super) fn warning(args: &Args, mirrors: &[Arc<Mirror>]) -> Option<String> {
    let zone = local_zone(args.time_zone.as_deref())?;
    let column = mirrors
        .iter()
        .find_map(|mirror| mirror.report().timestamp_column)?;
    // DuckDB's shell may show only the beginning of a long text, so the remedy comes first.
    Some(format!(
        "run SET TimeZone = 'UTC' on each connection and cursor. Timestamps such as {column} have \
         no zone, so this session reads them as local times. If they are in UTC, as SQLite's own \
         are, comparisons with now() are off by the offset of {zone}. If the application writes \
         times of that zone, compare them with (now() AT TIME ZONE '{zone}'), because views and \
         maniac_query_at may compute in UTC"
    ))
}

/// Returns a named argument that is a version, a time or a tag, or `None` if it is omitted or NULL.
///
/// # Errors
/// Fails as `refuse_ambiguous_time` does.
pub(super) fn version_argument(args: &Args, name: &str) -> Result<Option<String>> {
    let Some(text) = args.text(name) else {
        return Ok(None);
    };
    refuse_ambiguous_time(name, &text, args.time_zone.as_deref())?;
    Ok(Some(text))
}

/// Refuses the argument `name` if it is a time without a zone, and the caller is known not to be in
/// UTC. The store would read it as UTC and DuckDB as a local time, and the caller may mean either.
pub(super) fn refuse_ambiguous_time(
    name: &str,
    text: &str,
    caller_zone: Option<&str>,
) -> Result<()> {
    if let Some(zone) = local_zone(caller_zone)
        && let Some(time) = time_without_zone(text)
    {
        // The remedy names the zone, because the attach advises setting the session to UTC.
        return Err(Error::input(format!(
            "{name} is a time without a zone, and this session's zone is {zone}: write \
             TIMESTAMPTZ '{time} {zone}' for local time, or '{time}Z' for UTC"
        )));
    }
    Ok(())
}

fn time_without_zone(text: &str) -> Option<DateTime> {
    let text = text.trim();
    // A version number such as 20260501 would also parse as a date.
    let is_time = matches!(VersionRef::parse(text), Ok(VersionRef::Time(_)));
    let has_offset = text.parse::<Timestamp>().is_ok();
    if !is_time || has_offset {
        return None;
    }
    text.parse().ok()
}
