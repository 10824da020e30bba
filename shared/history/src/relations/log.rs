//! `maniac_log`: a row per log entry in a branch's history, oldest first.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::{BranchId, Value, Version};
use maniac_changeset::{ChangesetError, Item, Reader, Target};
use maniac_store::{Entry, EntryKind, Store, StoreError};

use super::{Field, Relation, Row, Rows, Type};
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
    let (first, entries) = loop {
        let mut entries = entries(store, branch, after)?;
        if let Some(up_to) = up_to {
            entries = entries.up_to(up_to);
        }
        match entries.next() {
            Some(Err(HistoryError::Store(StoreError::HistoryPruned { oldest, .. }))) if oldest > after => {
                after = oldest
            }
            first => break (first, entries),
        }
    };
    Ok(Box::new(first.into_iter().chain(entries).map(|entry| {
        let entry = entry?;
        row(&entry).map_err(|source| HistoryError::Changeset { version: entry.version, source })
    })))
}

fn row(entry: &Entry) -> Result<Row, ChangesetError> {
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
    let counts = count(&entry.changeset)?;
    let rows = counts.iter().map(|(_, rows)| rows).sum();
    let mut tables = JsonObject::default();
    counts.iter().for_each(|(table, rows)| tables.add(table, &Value::Integer(*rows)));
    // The number of changed rows is unknown for an unreadable table.
    let unreadable = || entry.unreadable.iter();
    unreadable().filter_map(|unreadable| unreadable.table.as_ref()).for_each(|table| tables.add(table, &Value::Null));
    let none = unreadable().any(|unreadable| unreadable.table.is_none());
    Ok(vec![
        Field::count(entry.version.0),
        Field::Time(entry.time_ms),
        Field::text(kind),
        if none { Field::Null } else { Field::Text(tables.finish()) },
        if entry.unreadable.is_empty() { Field::Integer(rows) } else { Field::Null },
        Field::count(entry.pages.len() as u64),
        Field::count(entry.bytes),
    ])
}

/// Counts the changed rows of each table.
fn count(changeset: &[u8]) -> Result<Vec<(String, i64)>, ChangesetError> {
    let mut tables: Vec<(String, i64)> = Vec::new();
    let mut places = HashMap::new();
    let mut at = 0;
    for item in Reader::new(changeset) {
        match item? {
            Item::Table(header) => {
                let table = Target::of(&header).table;
                at = *places.entry(table).or_insert(tables.len());
                if at == tables.len() {
                    tables.push((table.to_owned(), 0));
                }
            }
            Item::Change(_) => tables[at].1 += 1,
        }
    }
    Ok(tables)
}
