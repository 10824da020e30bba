//! `maniac_diff`: a row per row that differs between two branches, versions or times.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_sql::Name;
use maniac_store::{RESERVED_PREFIX, Snapshot, Store, TEMPORARY_PREFIX, VersionRef};

use super::{Field, Relation, Row, Rows, Type};
use crate::row_probe::RowProbe;
use crate::schemas::sound_schema_of;
use crate::{HistoryError, TableRow, difference_rows};

/// The declaration of `maniac_diff`.
pub const DIFF: Relation = Relation {
    name: "maniac_diff",
    description: "Lists the rows that differ between two branches, versions, times or tags.",
    columns: &[
        ("table_name", Type::Text),
        ("op", Type::Text),
        ("key", Type::Text),
        ("old", Type::Text),
        ("new", Type::Text),
        ("shadow_of", Type::Text),
    ],
};

/// An SQL argument that identifies a state of the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Point {
    /// A version of the caller's branch.
    Version(i64),
    /// A branch at its head, a tag, or a version or time of the caller's branch.
    Text(String),
}

impl Point {
    /// Resolves a number, time or tag to a version of `branch`. A number is not checked
    /// against the history, because it may be the bound of a range; a negative one counts as 0.
    ///
    /// # Errors
    /// Fails if the branch has no such tag, or no version at that time.
    pub fn version(&self, store: &Arc<Store>, branch: BranchId) -> Result<Version, HistoryError> {
        match self {
            Point::Version(number) => Ok(Version((*number).max(0) as u64)),
            Point::Text(text) => match text.trim().parse() {
                Ok(number) => Point::Version(number).version(store, branch),
                Err(_) => Ok(store
                    .refs()
                    .resolve(branch, VersionRef::parse(text)?.into_bound())?),
            },
        }
    }

    /// Returns the branch that a text names, if any.
    ///
    /// # Errors
    /// `AmbiguousPoint` if the text also names a tag, or reads as a version or a time. An earlier
    /// release accepted such names for branches.
    pub fn named_branch(store: &Arc<Store>, text: &str) -> Result<Option<BranchId>, HistoryError> {
        // The store's own lookup explains why a temporary branch cannot be used.
        if text.starts_with(TEMPORARY_PREFIX) {
            return Ok(Some(store.refs().branch(text)?.id));
        }
        let branches = store.refs().all_branches()?;
        let Some(named) = branches.iter().find(|branch| branch.name == text) else {
            return Ok(None);
        };
        let has_other_meaning = match VersionRef::parse(text)? {
            // A migration gives one name to its branch and to a tag, and always means the branch.
            VersionRef::Tag(name) if name.starts_with(RESERVED_PREFIX) => false,
            VersionRef::Tag(name) => store.refs().tags()?.iter().any(|tag| tag.name == name),
            VersionRef::Version(_) | VersionRef::Time(_) | VersionRef::AtOrBefore(_) => true,
        };
        if has_other_meaning {
            return Err(HistoryError::AmbiguousPoint {
                asked: text.to_owned(),
            });
        }
        Ok(Some(named.id))
    }

    /// Returns the snapshot that the argument refers to. `branch` is the caller's branch.
    ///
    /// # Errors
    /// `BadPoint` or `AmbiguousPoint` unless the text has one meaning. `Store` if the version is
    /// unavailable.
    pub fn snapshot(&self, store: &Arc<Store>, branch: BranchId) -> Result<Snapshot, HistoryError> {
        let at = match self {
            Point::Version(version) => VersionRef::parse(&version.to_string())?,
            Point::Text(text) => {
                if let Some(named) = Point::named_branch(store, text)? {
                    return Ok(store.newest_snapshot(named)?.1);
                }
                match VersionRef::parse(text) {
                    // A tag may be on any branch, so it is not resolved on the caller's.
                    Ok(VersionRef::Tag(name)) => {
                        let tags = store.refs().tags()?;
                        let Some(tag) = tags.iter().find(|tag| tag.name == name) else {
                            return Err(HistoryError::BadPoint { asked: name });
                        };
                        return Ok(store.snapshot(tag.branch, tag.version)?);
                    }
                    Ok(at) => at,
                    Err(_) => {
                        return Err(HistoryError::BadPoint {
                            asked: text.clone(),
                        });
                    }
                }
            }
        };
        let version = store.refs().resolve(branch, at)?;
        Ok(store.snapshot(branch, version)?)
    }
}

/// Returns the rows that differ between two snapshots, for all tables or `only` for one.
///
/// # Errors
/// `NoSuchTable` if neither snapshot has the table. Also fails if a snapshot is unreadable.
pub fn diff(from: &Snapshot, to: &Snapshot, only: Option<Name>) -> Result<Rows, HistoryError> {
    let version = to.version();
    let mut rows = difference_rows(from, to, only.clone())?.peekable();
    // An empty result may be due to a misspelled table, so check its name only then.
    if let Some(name) = only
        && rows.peek().is_none()
        && !has_table(to, &name)?
        && !has_table(from, &name)?
    {
        return Err(HistoryError::NoSuchTable {
            name: name.into(),
            from: from.version(),
            to: version,
        });
    }
    Ok(Box::new(rows.map(|row| row.map(fields))))
}

/// Returns the difference of one row. `key` has a form that [`RowKey`](crate::RowKey) parses.
///
/// # Errors
/// `BadFilter` without a table, and `BadKey` if the key does not fit it. Also fails like [`diff`].
pub fn row_diff(
    from: &Snapshot,
    to: &Snapshot,
    table: Option<Name>,
    key: String,
) -> Result<Rows, HistoryError> {
    let table = table.ok_or(HistoryError::BadFilter("a key needs a table"))?;
    let mut probe = RowProbe::new(to, table, key)?;
    match probe.compare(from, to)? {
        // `change` is `None` if the row is the same in both snapshots.
        Some(step) => Ok(Box::new(step.change().map(fields).into_iter().map(Ok))),
        None => Err(HistoryError::NoSuchTable {
            name: probe.table.into(),
            from: from.version(),
            to: to.version(),
        }),
    }
}

fn fields(row: TableRow) -> Row {
    let TableRow {
        table,
        op,
        key,
        old,
        new,
        shadow_of,
    } = row;
    vec![
        Field::Text(table),
        Field::text(op.name()),
        Field::Text(key),
        old.into(),
        new.into(),
        shadow_of.into(),
    ]
}

fn has_table(snapshot: &Snapshot, name: &Name) -> Result<bool, HistoryError> {
    // A diff reports the schema, the header and the counters under names with SQLite's own prefix,
    // so those always count as tables.
    let is_internal = name.has_prefix("sqlite_");
    Ok(is_internal
        || sound_schema_of(snapshot)?
            .rows
            .iter()
            .any(|row| row.name == *name))
}
