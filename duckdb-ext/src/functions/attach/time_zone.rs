//! Warns the caller of an attach that its time zone shifts comparisons with `now()`.
//!
//! See docs/design/mirrors.md#time-zones.

use std::sync::Arc;

use maniac_duckdb_host::Args;
use maniac_mirror::Mirror;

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

/// Returns the warning if the caller is known not to be in UTC, and one of these mirrors has
/// timestamps without a zone.
pub(super) fn warning(args: &Args, mirrors: &[Arc<Mirror>]) -> Option<String> {
    let zone = args.time_zone.as_deref()?;
    let name = zone.strip_prefix("Etc/").unwrap_or(zone);
    if UTC_NAMES.iter().any(|utc| utc.eq_ignore_ascii_case(name)) {
        return None;
    }

    let column = mirrors
        .iter()
        .find_map(|mirror| mirror.report().timestamp_column)?;
    // DuckDB's shell may show only the beginning of a long text, so the remedy comes first.
    Some(format!(
        "run SET TimeZone = 'UTC', unless the application writes local times. Timestamps such as \
         {column} have no zone, so this session reads them as local times. If they are in UTC, as \
         SQLite's own are, comparisons with now() are off by the offset of {zone}"
    ))
}
