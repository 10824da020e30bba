//! `maniac_log`: a row per log entry in a branch's history, oldest first.
//!
//! The rows of a large transaction are estimated from samples.

use std::sync::Arc;

use maniac_base::{BranchId, Value, Version};
use maniac_sql::Name;
use maniac_store::{EntryKind, Store, StoreError, VersionRef};
use serde_json::json;

use super::{Field, Point, Relation, Row, Rows, Type};
use crate::log_search::{LogSearch, ROW_OPERATIONS, Summary};
use crate::{HistoryError, JsonObject};

/// The declaration of `maniac_log`.
pub const LOG: Relation = Relation {
    name: "maniac_log",
    description: "Lists the versions of a branch, oldest first.",
    columns: &[
        ("version", Type::Integer),
        ("time", Type::Time),
        ("kind", Type::Text),
        ("tables", Type::Text),
        ("rows", Type::Integer),
        ("pages", Type::Integer),
        ("bytes", Type::Integer),
        ("inserts", Type::Integer),
        ("updates", Type::Integer),
        ("deletes", Type::Integer),
        ("schema_changes", Type::Integer),
        ("estimated", Type::Integer),
        ("operations", Type::Text),
    ],
};

/// Selects versions. The default selects all.
#[derive(Clone, Debug, Default)]
pub struct LogOf {
    /// A table whose rows or schema objects have changed.
    pub table: Option<Name>,
    /// The [key](crate::RowKey) of a changed row of that table.
    pub key: Option<String>,
    /// The kinds of that change, separated by commas: `insert`, `update`, `delete` or `schema`.
    pub op: Option<String>,
    /// The first time, or the version or tag after which the log starts.
    pub since: Option<Point>,
    /// The last time, version or tag.
    pub until: Option<Point>,
    /// Further bounds on the versions: the first is exclusive, and the second inclusive.
    pub within: (Option<Version>, Option<Version>),
}

/// The versions in the first and in the largest range that [`log_newest_first`] reads.
const RANGE_VERSIONS: (u64, u64) = (16, 4096);

/// Returns the selected entries, as far as they are retained.
///
/// # Errors
/// `BadFilter` or `BadKey` if a condition is invalid. `Store` if the branch or a tag does not
/// exist, or the log cannot be read.
pub fn log(store: &Arc<Store>, branch: BranchId, of: LogOf) -> Result<Rows, HistoryError> {
    let search = LogSearch::new(store, branch, of.table.clone(), of.op.as_deref())?;
    let (mut after, up_to) = range_of(store, branch, &of)?;
    retained(&search, of.key.as_ref(), &mut after, up_to)
}

/// Like [`log`], in the opposite order. It reads only as far back as the rows are taken.
///
/// # Errors
/// Fails as [`log`] does.
pub fn log_newest_first(
    store: &Arc<Store>,
    branch: BranchId,
    of: LogOf,
) -> Result<Rows, HistoryError> {
    let search = LogSearch::new(store, branch, of.table.clone(), of.op.as_deref())?;
    let (mut oldest, up_to) = range_of(store, branch, &of)?;
    // The log can only be read forwards, so read ever larger ranges and reverse each.
    let mut next_end = Some(up_to.min(store.head()));
    let mut versions = RANGE_VERSIONS.0;
    let ranges = std::iter::from_fn(move || {
        let end = next_end?;
        let wanted = oldest.max(Version(end.0.saturating_sub(versions)));
        let mut after = wanted;
        let rows = retained(&search, of.key.as_ref(), &mut after, end);
        let rows = rows.and_then(Iterator::collect::<Result<Vec<Row>, _>>);
        if after > wanted {
            oldest = after;
        }
        next_end = (rows.is_ok() && after > oldest).then_some(after);
        versions = (versions * 4).min(RANGE_VERSIONS.1);
        Some(match rows {
            Ok(rows) => rows.into_iter().rev().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        })
    });
    Ok(Box::new(ranges.flatten()))
}

/// Returns the exclusive and the inclusive bound of the selected versions.
fn range_of(
    store: &Arc<Store>,
    branch: BranchId,
    of: &LogOf,
) -> Result<(Version, Version), HistoryError> {
    // `since` includes its time, so the log starts after the version of the millisecond before.
    let since = match &of.since {
        Some(point) => match bound(store, branch, point, 1) {
            // The time precedes the retained history, so there is no lower bound.
            Err(HistoryError::Store(StoreError::HistoryPruned { .. })) => None,
            since => Some(since?),
        },
        None => None,
    };
    let until = match &of.until {
        // `until` includes its time, so it is not moved back.
        Some(point) => bound(store, branch, point, 0)?,
        None => Version(u64::MAX),
    };
    // `within` narrows the range further. Its start is exclusive, and its end inclusive.
    let (within_after, within_up_to) = of.within;
    let after = since.max(within_after).unwrap_or(Version(0));
    let up_to = within_up_to.map_or(until, |up_to| up_to.min(until));
    Ok((after, up_to))
}

/// Returns the rows of a range. If its start has been pruned, `after` moves to the oldest retained
/// version.
fn retained(
    search: &LogSearch,
    key: Option<&String>,
    after: &mut Version,
    up_to: Version,
) -> Result<Rows, HistoryError> {
    loop {
        let mut summaries = match key {
            Some(key) => search.clone().by_key(key.clone(), *after, up_to)?,
            None => search.clone().by_table(*after, up_to)?,
        };
        match summaries.next() {
            Some(Err(HistoryError::Store(StoreError::HistoryPruned { oldest, .. })))
                if oldest > *after =>
            {
                *after = oldest
            }
            first => {
                return Ok(Box::new(
                    first
                        .into_iter()
                        .chain(summaries)
                        .map(|summary| Ok(row(&summary?))),
                ));
            }
        }
    }
}

/// Resolves a bound. A time is moved back by `earlier_ms`, and may lie outside the history.
fn bound(
    store: &Arc<Store>,
    branch: BranchId,
    point: &Point,
    earlier_ms: i64,
) -> Result<Version, HistoryError> {
    let Point::Text(text) = point else {
        return point.version(store, branch);
    };
    let Some(ms) = VersionRef::parse(text)?.time_ms() else {
        return point.version(store, branch);
    };
    match store.refs().resolve(
        branch,
        VersionRef::AtOrBefore(ms.saturating_sub(earlier_ms)),
    ) {
        Err(StoreError::BeforeHistory { .. }) => Ok(Version(0)),
        Err(StoreError::Future { .. }) => Ok(store.head()),
        version => Ok(version?),
    }
}

/// Returns the changes by table, such as `{"t":{"delete":2,"schema":["drop index i"]}}`.
fn operations(summary: &Summary) -> String {
    let Summary {
        counts, objects, ..
    } = summary;
    let mut tables = json!({});
    for (table, rows) in &counts.tables {
        let counted = ROW_OPERATIONS
            .into_iter()
            .map(|(name, op)| (name, rows.of(op)));
        tables[table] = counted.filter(|(_, rows)| *rows > 0).collect();
    }
    for object in objects {
        match &mut tables[&object.table]["schema"] {
            serde_json::Value::Array(list) => list.push(json!(object.summary)),
            absent => *absent = json!([object.summary]),
        }
    }
    // The order must not depend on the features with which a host has built serde_json, so sort.
    tables.sort_all_objects();
    tables.to_string()
}

fn row(summary: &Summary) -> Row {
    let Summary {
        entry,
        counts,
        objects,
    } = summary;
    let kind = match (entry.kind, entry.schema.is_empty()) {
        (EntryKind::Transaction, _) if !entry.unreadable.is_empty() => "unreadable",
        (EntryKind::Transaction, _) if entry.is_resync => "resync",
        (EntryKind::Transaction, true) => "transaction",
        (EntryKind::Transaction, false) => "schema",
        (EntryKind::BranchCreated, _) => "branch created",
        (EntryKind::BranchDropped, _) => "branch dropped",
        (EntryKind::BranchRenamed, _) => "branch renamed",
        // These entries concern the whole store, and belong to no branch.
        (EntryKind::Retention, _) => "retention",
        (EntryKind::Compression, _) => "compression",
        (EntryKind::SizeLimits, _) => "size limits",
        (EntryKind::Tagged, _) => "tagged",
        (EntryKind::Untagged, _) => "untagged",
        (EntryKind::Membership, _) => "membership",
        (EntryKind::Blank, _) => "blank",
    };

    let sums = ROW_OPERATIONS.map(|(_, op)| {
        counts
            .tables
            .iter()
            .map(|(_, rows)| rows.of(op))
            .sum::<u64>()
    });
    // The totals are unknown if a table is unreadable.
    let count = |rows: u64| {
        if entry.unreadable.is_empty() {
            Field::count(rows)
        } else {
            Field::Null
        }
    };
    let [inserts, updates, deletes] = sums.map(count);

    let mut tables = JsonObject::default();
    for (table, rows) in &counts.tables {
        tables.add(table, &Value::Integer(rows.total() as i64));
    }
    // The number of changed rows is unknown for an unreadable table.
    let unreadable = || entry.unreadable.iter();
    for table in unreadable().filter_map(|unreadable| unreadable.table.as_ref()) {
        tables.add(table, &Value::Null);
    }
    // Samples can miss a table.
    let are_tables_unknown =
        counts.is_estimate || unreadable().any(|unreadable| unreadable.table.is_none());

    vec![
        Field::count(entry.version.0),
        Field::Time(entry.time_ms),
        Field::text(kind),
        if are_tables_unknown {
            Field::Null
        } else {
            Field::Text(tables.finish())
        },
        if counts.is_estimate {
            Field::Null
        } else {
            count(sums.iter().sum())
        },
        Field::count(entry.pages.len() as u64),
        Field::count(entry.bytes),
        inserts,
        updates,
        deletes,
        Field::count(objects.len() as u64),
        Field::count(counts.is_estimate),
        Field::Text(operations(summary)),
    ]
}
