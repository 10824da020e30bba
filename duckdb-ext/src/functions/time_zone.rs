//! Refuses times without a zone if the caller's session is not in UTC.
//!
//! See docs/design/mirrors.md#time-zones.

use jiff::Timestamp;
use jiff::civil::DateTime;
use maniac_duckdb_host::Args;
use maniac_model::error::{Error, Result};
use maniac_model::field::Field;
use maniac_model::schema::{ColumnType, Selection};
use maniac_model::source::{Source, Value};
use maniac_model::sql::{Joined, Sql, literal, sql};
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

/// A call that attaches mirrors from a session which is known not to be in UTC.
#[derive(Clone)]
pub(crate) struct LocalCall {
    zone: String,
    /// The call as SQL, without its closing parenthesis.
    start: Sql,
}

impl LocalCall {
    /// Returns `None` unless the caller of `function` is known not to be in UTC.
    pub(crate) fn of(function: &'static str, first: &str, args: &Args) -> Option<LocalCall> {
        let zone = local_zone(args.time_zone.as_deref())?.to_owned();
        let mut start = sql!("CALL {function}({}", literal(first));
        for (name, value) in args.named() {
            if name != "time_zone" {
                start = sql!("{start}, {} := {}", Sql::unchecked(name), as_sql(value));
            }
        }
        Some(LocalCall { zone, start })
    }

    /// Fails if a new mirror would have timestamps, which this session would read as local times.
    pub(crate) fn refuse_timestamps(
        &self,
        source: &dyn Source,
        selection: &Selection,
    ) -> Result<()> {
        for table in source.tables(source.head()?)? {
            let timestamp = table.columns.iter().find(|column| {
                ColumnType::of_declared(&column.declared).physical() == ColumnType::Timestamp
            });
            if let Some(column) = timestamp
                && selection.has_table(&table.name, table.is_virtual)
            {
                return Err(self.refusal(&format!("{}.{}", table.name, column.name)));
            }
        }
        Ok(())
    }

    /// Returns the error for a call without `time_zone`. `example` names such timestamps.
    pub(crate) fn refusal(&self, example: &str) -> Error {
        let LocalCall { zone, start } = self;
        Error::input(format!(
            "timestamps have no zone in SQLite ({example}), and this session would read them as times \
             of {zone}. If they are in UTC, as SQLite's own are, run: {start}, time_zone := 'UTC'); To \
             keep them without a zone, give time_zone := 'none'"
        ))
    }
}

/// Writes the value of an argument as SQL.
fn as_sql(field: &Field) -> Sql {
    let member = |(name, value): &(String, Value)| match value {
        Value::Text(text) => sql!(
            "{}: {}",
            literal(name),
            literal(&String::from_utf8_lossy(text))
        ),
        Value::Integer(number) => sql!("{}: {number}", literal(name)),
        _ => Sql::new("NULL"),
    };
    match field {
        Field::Null => Sql::new("NULL"),
        Field::Text(text) => literal(text),
        Field::Integer(number) => sql!("{number}"),
        Field::Double(number) => Sql::unchecked(number.to_string()),
        Field::Boolean(is_on) => sql!("{is_on}"),
        Field::Texts(texts) => sql!("[{}]", texts.iter().map(|text| literal(text)).joined(", ")),
        // An argument of any type gives NULL as its only member, which has no name.
        Field::Values(members) if members.iter().all(|(name, _)| name.is_empty()) => {
            Sql::new("NULL")
        }
        Field::Values(members) => sql!("{{{}}}", members.iter().map(member).joined(", ")),
    }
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
    let is_time = VersionRef::parse(text).is_ok_and(|at| at.time_ms().is_some());
    let has_offset = text.parse::<Timestamp>().is_ok();
    if !is_time || has_offset {
        return None;
    }
    text.parse().ok()
}
