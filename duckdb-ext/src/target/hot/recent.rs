//! Which keys of each table have changed since a version, so that the lake can stand in for the others.
//!
//! It is in memory alone. To know too many keys is harmless, and so is to know nothing: then the next flush has to be waited for.
//! So a transaction that fails takes nothing back. Of a table whose key is not its rowid it only tells whether anything has
//! changed: each batch counts as the key 0.

use std::collections::HashMap;
use std::ops::Range;

use maniac_base::Version;

use crate::schema::Tables;

/// So many changes of a table are remembered while the lake does not follow.
const MOST_KEYS: usize = 4_000_000;

/// By the tables' names in the mirror.
#[derive(Default)]
pub struct Recent {
    tables: HashMap<String, Changed>,
    knows_all: bool,
    /// Versions of which only the sum with a later one is known. What was changed and changed back is not in that.
    skipped: Vec<Range<Version>>,
}

struct Changed {
    since: Version,
    /// Each with the last version of its batch, in the order of these.
    keys: Vec<(Version, i64)>,
}

impl Recent {
    /// Begins with the tables of which nothing is known. They show this version.
    pub fn watch(&mut self, tables: &Tables, version: Version) {
        if !std::mem::replace(&mut self.knows_all, true) {
            for table in tables.iter() {
                self.tables.entry(table.name.clone()).or_insert(Changed { since: version, keys: Vec::new() });
            }
        }
    }

    /// A table has changed in another way than by keys.
    pub fn forget(&mut self, table: &str) {
        self.tables.remove(table);
        self.knows_all = false;
    }

    pub fn add(&mut self, table: &str, version: Version, keys: impl Iterator<Item = i64>) {
        let Some(changed) = self.tables.get_mut(table) else { return };
        // A batch that has failed may have gone further than this one.
        let version = changed.keys.last().map_or(version, |(last, _)| version.max(*last));
        changed.keys.extend(keys.map(|key| (version, key)));
        if changed.keys.len() > MOST_KEYS {
            self.forget(table);
        }
    }

    /// These versions were applied as one difference with the next one.
    pub fn skip(&mut self, versions: Range<Version>) {
        self.skipped.extend((!versions.is_empty()).then_some(versions));
    }

    /// Nobody is going to ask for an earlier version.
    pub fn forget_up_to(&mut self, version: Version) {
        self.skipped.retain(|skipped| skipped.end > version);
        for changed in self.tables.values_mut() {
            changed.keys.drain(..changed.keys.partition_point(|(at, _)| *at <= version));
            changed.since = changed.since.max(version);
        }
    }

    /// The keys of a table that may have changed behind a version; `None` if that is not known.
    pub fn behind(&self, table: &str, version: Version) -> Option<Vec<i64>> {
        let was_seen = !self.skipped.iter().any(|skipped| skipped.contains(&version));
        let changed = self.tables.get(table).filter(|changed| was_seen && changed.since <= version)?;
        let mut keys: Vec<i64> = changed.keys.iter().filter(|(at, _)| *at > version).map(|(_, key)| *key).collect();
        keys.sort_unstable();
        keys.dedup();
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_known_behind_a_version_within_a_backlog() {
        let mut recent = Recent::default();
        recent.tables.insert("t".to_string(), Changed { since: Version(1), keys: Vec::new() });
        recent.skip(Version(2)..Version(5));
        recent.add("t", Version(5), [7].into_iter());
        for (version, keys) in [(1, Some(vec![7])), (2, None), (4, None), (5, Some(Vec::new()))] {
            recent.forget_up_to(Version(version));
            assert_eq!(recent.behind("t", Version(version)), keys, "{version}");
        }
    }
}
