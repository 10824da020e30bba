//! `maniac_events`: a row per change event.

use maniac_store::VersionRef;

use super::{Field, Point, Relation, Row, Rows, Type};
use crate::events::{
    Encoding, Event, Events, Position, Publication, ReplaceBy, SnapshotMode, Start,
};
use crate::{HistoryError, Stream};

/// The declaration of `maniac_events`.
pub const EVENTS: Relation = Relation {
    name: "maniac_events",
    description: "Lists change events in Debezium's format: a snapshot, or those after from_version.",
    columns: &[
        ("version", Type::Integer),
        ("op", Type::Text),
        ("topic", Type::Text),
        ("key", Type::Text),
        ("value", Type::Text),
        ("position", Type::Text),
    ],
};

/// The arguments of `maniac_events`, as `docs/reference/options.md` describes them.
#[derive(Clone, Debug, Default)]
pub struct EventsOf {
    /// The version, or the position of the event, after which the events start. The default is a
    /// snapshot.
    pub from: Option<Point>,
    /// The last version. The default is the head.
    pub to: Option<Point>,
    /// The prefix of the topics. The default is derived from the names of the store and the branch.
    pub name: Option<String>,
    /// The URL of the bucket or cluster, if the store is its replica.
    pub url: Option<String>,
    /// A JSON array with the names of the tables to include. The default is all tables.
    pub tables: Option<String>,
    /// `initial`, which is the default, `when_needed`, `always` or `no_data`.
    pub snapshot: Option<String>,
    /// `connect`, `payload` or `stored`. The default is that of the position, or else `payload`.
    pub format: Option<String>,
    /// `error`, `text` or `null`. The default is that of the position, or else `error`.
    pub on_mismatch: Option<String>,
    /// `auto`, `seconds` or `milliseconds`. The default is that of the position, or else `auto`.
    pub time_unit: Option<String>,
    /// `delete` or `truncate`. The default is `delete`, except in the format `stored`.
    pub replace_by: Option<String>,
}

/// Returns the change events of a branch.
///
/// # Errors
/// `BadEventOption` or `NoSuchTable` for an invalid argument. `PositionLost` if the history after
/// `from` is unavailable. The rows may also end with that error, `EventsDeferred`, `EventMismatch`
/// or `EventTimeUnit`.
pub fn events(stream: &Stream, of: EventsOf) -> Result<Rows, HistoryError> {
    let (store, branch) = stream.source();
    let mode = match &of.snapshot {
        Some(text) => SnapshotMode::parse(text)?,
        None => SnapshotMode::Initial,
    };
    let resolve = |point: Point| {
        let version = point.version(store, branch)?;
        // `version` does not check a number, so resolve it against the branch's history.
        Ok::<_, HistoryError>(store.refs().resolve(branch, VersionRef::Version(version))?)
    };
    let to = of.to.map(resolve).transpose()?;
    let start = match of.from {
        None => Start::Snapshot,
        Some(Point::Text(text)) if Position::is_meant(&text) => Start::Position(text.parse()?),
        Some(point) => Start::Version(resolve(point)?),
    };

    // A position has only hashes of the selected names, so `tables` cannot default to them. All
    // tables would be a harmful default, because it publishes those that were left out on purpose.
    if let Start::Position(position) = &start
        && position.step.selection.is_list()
        && of.tables.is_none()
    {
        return Err(HistoryError::BadEventOption(
            "the earlier events are of selected tables only. Name the tables again (--table, or \
             `tables`), or ask for all of them (--all-tables, `all_tables = true` in a service, or \
             tables = '*' in SQL)"
                .into(),
        ));
    }

    // Another option that is not given keeps the value that the position records.
    let earlier = if let Start::Position(position) = &start {
        position.step.encoding
    } else {
        Encoding::default()
    };
    let encoding = earlier.with(
        of.format.as_deref(),
        of.on_mismatch.as_deref(),
        of.time_unit.as_deref(),
    )?;
    let replace_by = ReplaceBy::parse(of.replace_by.as_deref(), encoding)?;
    let publication = Publication::new(
        store,
        branch,
        (of.name, of.url),
        of.tables.as_deref(),
        encoding,
    )?;
    let events = Events::new(stream, publication, start, to, mode, replace_by)?;
    Ok(Box::new(events.map(|event| event.map(row))))
}

fn row(event: Event) -> Row {
    vec![
        Field::count(event.version.0),
        Field::text(event.op),
        Field::Text(event.topic),
        Field::Text(event.key),
        event.value.into(),
        Field::Text(event.position),
    ]
}
