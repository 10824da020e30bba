//! Adds stored generated columns to changesets.
//!
//! Changesets omit generated columns, as SQLite's do, but a mirror includes the stored ones. While
//! any table of the branch has such a column, each commit's changeset is recomputed from its pages.
//!
//! A `Tracker` derives a changeset from the pages that differ between two versions. An entry's
//! changes lead from its version `since`, which is its predecessor `base` unless that is
//! unreadable.

use maniac_base::{Kind, Version};
use maniac_diff::{DiffError, Tracker};
use maniac_history::{sound_difference, sound_schema_of};
use maniac_sqlite_format::{Generated, Schema, Selection};
use maniac_store::{Entry, Snapshot};
use parking_lot::Mutex;

use super::tables::is_mirrored;
use maniac_model::error::{Error, Result};

/// Adds stored generated columns to changesets. It caches facts about the most recently read
/// commits, which affects only speed.
#[derive(Default)]
pub(crate) struct GeneratedColumns {
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// An inclusive range of versions in which no table has a stored generated column.
    without: Option<(Version, Version)>,
    /// A tracker of records, and the version that it is at.
    tracker: Option<(Version, Tracker)>,
}

impl GeneratedColumns {
    /// Returns an entry's changeset with stored generated columns, or `None` if no table has any.
    /// `newer` is the new schema, if the entry has changed it.
    pub(crate) fn changeset(
        &self,
        entry: &Entry,
        newer: Option<&Schema>,
        snapshot: impl Fn(Version) -> Result<Snapshot>,
    ) -> Result<Option<Vec<u8>>> {
        let corrupt = |error: &dyn std::fmt::Display| {
            Error::with_kind(
                Kind::Corrupt,
                format!("the changes of version {}: {error}", entry.version),
            )
        };
        let mut cache = self.cache.lock();

        // Find out whether any table has such a column, without reading a schema if possible.
        let without = cache
            .without
            .filter(|(first, last)| (first..=last).contains(&&entry.since));
        let has_tracker = cache
            .tracker
            .as_ref()
            .is_some_and(|(at, _)| *at == entry.since);
        let has_stored_generated = match newer {
            Some(newer) => has_stored_generated(newer),
            // The schema is unchanged, so what was true at `since` still holds. A tracker is kept
            // only while such a column exists.
            None if without.is_some() => false,
            None if has_tracker => true,
            None => {
                let schema =
                    sound_schema_of(&snapshot(entry.since)?).map_err(|error| corrupt(&error))?;
                has_stored_generated(&schema)
            }
        };
        if !has_stored_generated {
            let range = match without {
                Some((first, last)) => (first, last.max(entry.version)),
                None => (entry.version, entry.version),
            };
            *cache = Cache {
                without: Some(range),
                tracker: None,
            };
            return Ok(None);
        }

        // Compare the pages, with the previous commit's tracker if it is cached.
        let before = snapshot(entry.since)?;
        let after = snapshot(entry.version)?;
        // The entry lists the pages that differ from its predecessor.
        let pages = if entry.since == entry.base {
            entry.pages.clone()
        } else {
            before
                .differing_pages(&after)
                .map_err(|error| corrupt(&error))?
        };
        let cached_tracker = std::mem::take(&mut *cache)
            .tracker
            .filter(|(at, _)| *at == entry.since);
        let compare = || {
            let mut tracker = match cached_tracker {
                Some((_, tracker)) => tracker,
                // `Stored` selects all columns of a record, including the stored generated ones.
                None => Tracker::with_selection(&before, Selection::Stored)?,
            };
            // Tables that the entry has left out stay out.
            let captured = if entry.left_out.is_empty() {
                tracker.capture(&before, &after, &pages)?
            } else {
                tracker.capture_filtered(&before, &after, &pages, &mut |table, _| {
                    entry.left_out.iter().all(|name| *name != table.name)
                })?
            };
            tracker.advance(captured.update);
            cache.tracker = Some((entry.version, tracker));
            Ok(captured.changeset)
        };
        match compare() {
            Ok(changeset) => Ok(Some(changeset)),
            // Some tables are unreadable. Compare only the readable ones.
            Err(DiffError::Old(_) | DiffError::New(_)) => {
                let difference = sound_difference(&before, &after, Selection::Stored);
                difference
                    .map(|(_, changeset)| Some(changeset))
                    .map_err(|error| corrupt(&error))
            }
            Err(error) => Err(corrupt(&error)),
        }
    }
}

fn has_stored_generated(schema: &Schema) -> bool {
    let tables = schema.tables.iter().filter(|table| is_mirrored(table));
    tables
        .flat_map(|table| &table.columns)
        .any(|column| column.generated == Generated::Stored)
}
