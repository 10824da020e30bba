//! Finds the keys of the rows that have changed between two snapshots.

use std::collections::{BTreeMap, BTreeSet};

use maniac_changeset::{Item, Reader};
use maniac_diff::Tracker;
use maniac_history::{HistoryError, Schema};
use maniac_sqlite_format::Selection;
use maniac_store::Snapshot;

use crate::error::Result;
use crate::layout::Key;

/// The keys of one table's changed rows. An updated row is in both lists.
#[derive(Default)]
pub(crate) struct ChangedKeys {
    pub old: Vec<Key>,
    pub new: Vec<Key>,
}

/// By table name.
pub(crate) type Changes = BTreeMap<String, ChangedKeys>;

/// Follows a branch from snapshot to snapshot. Each step costs as much as was written in between.
pub(crate) struct ChangeFinder {
    pub snapshot: Snapshot,
    tracker: Tracker,
}

impl ChangeFinder {
    pub(crate) fn new(snapshot: Snapshot) -> Result<ChangeFinder> {
        // The tracker turns changed pages into changed rows. `ByRowid` identifies rows by their
        // rowids, even in a table with another primary key.
        let tracker = Tracker::with_selection(&snapshot, Selection::ByRowid).map_err(|source| {
            HistoryError::Diff {
                version: snapshot.version(),
                source,
            }
        })?;
        Ok(ChangeFinder { snapshot, tracker })
    }

    pub(crate) fn schema(&self) -> &Schema {
        self.tracker.schema()
    }

    /// Moves to `newer`, and returns the changes. Returns `None` if the schema differs.
    pub(crate) fn advance(&mut self, newer: &Snapshot) -> Result<Option<Changes>> {
        let pages = self.snapshot.differing_pages(newer)?;
        let objects = objects_of(self.schema());
        let captured = self.tracker.capture(&self.snapshot, newer, &pages);
        let captured = captured.map_err(|source| HistoryError::Diff {
            version: newer.version(),
            source,
        })?;
        // Let the tracker continue from `newer`.
        self.tracker.advance(captured.update);
        self.snapshot = newer.clone();
        if objects_of(self.schema()) != objects {
            return Ok(None);
        }

        let mut changes = Changes::new();
        let mut reader = Reader::new(&captured.changeset);
        while let Some(item) = reader.next() {
            let (Item::Change(change), Some(header)) = (item?, reader.table()) else {
                continue;
            };
            let key = change
                .keyed()
                .values()
                .enumerate()
                .filter(|(n, _)| header.is_key(*n));
            let key: Key = key
                .map(|(_, value)| value.unwrap_or_default().into_owned())
                .collect();
            let keys = changes.entry(header.name.to_owned()).or_default();
            if change.old.is_some() {
                keys.old.push(key.clone());
            }
            if change.new.is_some() {
                keys.new.push(key);
            }
        }
        Ok(Some(changes))
    }
}

/// Returns the definitions of the application's objects, which VACUUM and ANALYZE do not change.
pub(crate) fn objects_of(schema: &Schema) -> BTreeSet<String> {
    schema
        .rows
        .iter()
        .filter(|row| !row.name.starts_with("sqlite_"))
        .filter_map(|row| row.sql.clone())
        .collect()
}
