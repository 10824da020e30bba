//! Tracks recently changed keys, for which the lake's rows are out of date.
//!
//! The keys are kept only in memory. Extra keys are harmless, so a rollback removes none. Losing
//! track of a table is safe too, and only delays its moves until the next flush. For a table
//! without a rowid key, each batch is recorded as key 0, to show that something changed.
//!
//! The hot tier needs them when it moves rows: it may leave a row to the lake only if the lake's
//! copy is current.

use std::collections::HashMap;
use std::ops::Range;

use maniac_base::Version;
use maniac_model::sql::Name;

use maniac_model::schema::Tables;

/// The most changes to track per table. Beyond that, tracking restarts.
const MAX_KEYS: usize = 4_000_000;

/// The changed keys, by mirror table name.
#[derive(Default)]
pub(crate) struct RecentChanges {
    tables: HashMap<Name, ChangedKeys>,
    /// False if some table may be untracked, which the next `watch` corrects.
    knows_all: bool,
    /// Versions that were coalesced with a later one. The keys changed after them are unknown,
    /// because a combined diff omits changes that were reverted.
    skipped: Vec<Range<Version>>,
}

struct ChangedKeys {
    /// The version after which all changes are known.
    since: Version,
    /// Each key with the last version of its batch, in version order.
    keys: Vec<(Version, i64)>,
}

impl RecentChanges {
    /// Starts tracking the untracked tables, which are at `version`.
    pub(crate) fn watch(&mut self, tables: &Tables, version: Version) {
        if self.knows_all {
            return;
        }
        self.knows_all = true;
        for table in tables.iter() {
            self.tables
                .entry(table.name.clone())
                .or_insert(ChangedKeys {
                    since: version,
                    keys: Vec::new(),
                });
        }
    }

    /// Stops tracking a table, for example because it was altered or reloaded.
    pub(crate) fn forget(&mut self, table: &Name) {
        self.tables.remove(table);
        self.knows_all = false;
    }

    /// Records the keys of a batch that ends with `version`. Does nothing for an untracked table.
    pub(crate) fn add(&mut self, table: &Name, version: Version, keys: impl Iterator<Item = i64>) {
        let Some(changed) = self.tables.get_mut(table) else {
            return;
        };
        // Keep the list sorted: a failed batch may have reached a later version than this one.
        let version = changed
            .keys
            .last()
            .map_or(version, |(last, _)| version.max(*last));
        changed.keys.extend(keys.map(|key| (version, key)));
        if changed.keys.len() > MAX_KEYS {
            self.forget(table);
        }
    }

    /// Records versions that were coalesced with the following version.
    pub(crate) fn skip(&mut self, versions: Range<Version>) {
        if !versions.is_empty() {
            self.skipped.push(versions);
        }
    }

    /// Discards the changes up to and including `version`.
    pub(crate) fn forget_up_to(&mut self, version: Version) {
        self.skipped.retain(|skipped| skipped.end > version);
        for changed in self.tables.values_mut() {
            let flushed = changed.keys.partition_point(|(at, _)| *at <= version);
            changed.keys.drain(..flushed);
            changed.since = changed.since.max(version);
        }
    }

    /// Returns the keys that may have changed after `version`, or `None` if they are unknown.
    pub(crate) fn changed_after(&self, table: &Name, version: Version) -> Option<Vec<i64>> {
        if self
            .skipped
            .iter()
            .any(|skipped| skipped.contains(&version))
        {
            return None;
        }
        let changed = self.tables.get(table)?;
        if changed.since > version {
            return None;
        }
        let mut keys: Vec<i64> = changed
            .keys
            .iter()
            .filter(|(at, _)| *at > version)
            .map(|(_, key)| *key)
            .collect();
        keys.sort_unstable();
        keys.dedup();
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_after_a_coalesced_version_are_unknown() {
        let mut recent = RecentChanges::default();
        recent.tables.insert(
            "t".into(),
            ChangedKeys {
                since: Version(1),
                keys: Vec::new(),
            },
        );
        recent.skip(Version(2)..Version(5));
        recent.add(&"t".into(), Version(5), [7].into_iter());
        for (version, keys) in [
            (1, Some(vec![7])),
            (2, None),
            (4, None),
            (5, Some(Vec::new())),
        ] {
            recent.forget_up_to(Version(version));
            assert_eq!(
                recent.changed_after(&"t".into(), Version(version)),
                keys,
                "{version}"
            );
        }
    }
}
