//! `maniac_log`: a row per log entry in a branch's history, oldest first.

use std::sync::Arc;

use maniac_base::{BranchId, Value, Version};
use maniac_store::{Entry, EntryKind, Store, StoreError};

use super::{Field, Relation, Row, Rows, Type};
use crate::counts::Counts;
use crate::{HistoryError, JsonObject, entries};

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
    ],
};

/// Returns the retained entries between an exclusive and an inclusive bound, both optional.
///
/// # Errors
/// `Store` if the branch does not exist or its log cannot be read.
pub fn log(
    store: &Arc<Store>,
    branch: BranchId,
    (after, up_to): (Option<Version>, Option<Version>),
) -> Result<Rows, HistoryError> {
    let mut after = after.unwrap_or(Version(0));
    let (first, mut entries) = loop {
        let mut entries = entries(store, branch, after)?;
        if let Some(up_to) = up_to {
            entries = entries.up_to(up_to);
        }
        match entries.next_counted() {
            Some(Err(HistoryError::Store(StoreError::HistoryPruned { oldest, .. }))) if oldest > after => {
                after = oldest
            }
            first => break (first, entries),
        }
    };
    let entries = first.into_iter().chain(std::iter::from_fn(move || entries.next_counted()));
    Ok(Box::new(entries.map(|entry| entry.map(|(entry, counts)| row(&entry, &counts)))))
}

fn row(entry: &Entry, counts: &Counts) -> Row {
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
    let rows: u64 = counts.iter().flatten().map(|(_, rows)| rows).sum();
    let mut tables = JsonObject::default();
    counts.iter().flatten().for_each(|(table, rows)| tables.add(table, &Value::Integer(*rows as i64)));
    // The number of changed rows is unknown for an unreadable table.
    let unreadable = || entry.unreadable.iter();
    unreadable().filter_map(|unreadable| unreadable.table.as_ref()).for_each(|table| tables.add(table, &Value::Null));
    let none = counts.is_none() || unreadable().any(|unreadable| unreadable.table.is_none());
    vec![
        Field::count(entry.version.0),
        Field::Time(entry.time_ms),
        Field::text(kind),
        if none { Field::Null } else { Field::Text(tables.finish()) },
        if counts.is_some() && entry.unreadable.is_empty() { Field::count(rows) } else { Field::Null },
        Field::count(entry.pages.len() as u64),
        Field::count(entry.bytes),
    ]
}
