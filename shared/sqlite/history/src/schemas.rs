//! Reads and caches the schemas of snapshots. Most commits leave the schema unchanged.

use std::collections::VecDeque;
use std::sync::Arc;

use maniac_base::Version;
use maniac_sqlite_format::{Database, FormatError, Schema};
use maniac_store::Snapshot;

use crate::HistoryError;

/// Reads the part of a snapshot's schema that concerns the named tables.
pub(crate) fn part_of<'n>(
    snapshot: &Snapshot,
    names: impl IntoIterator<Item = &'n str>,
) -> Result<Schema, HistoryError> {
    let read = Database::open(snapshot).and_then(|database| match database {
        // `&[]` asks for no further tables by their rowids in `sqlite_schema`.
        Some(database) => Schema::read_part(&database, &[], names),
        None => Ok(Schema::default()),
    });
    read.map_err(schema_failed(snapshot.version()))
}

/// Reads the schema of a snapshot.
///
/// # Errors
/// `Schema` if any part of it is unreadable.
pub fn schema_of(snapshot: &Snapshot) -> Result<Arc<Schema>, HistoryError> {
    Schema::read(snapshot)
        .map(Arc::new)
        .map_err(schema_failed(snapshot.version()))
}

/// Reads the schema of a snapshot, omitting the objects that cannot be parsed.
///
/// # Errors
/// `Schema` if `sqlite_schema` itself is unreadable.
pub fn sound_schema_of(snapshot: &Snapshot) -> Result<Arc<Schema>, HistoryError> {
    let unreadable = schema_failed(snapshot.version());
    let schema = match Database::open(snapshot).map_err(&unreadable)? {
        // The second result, the invalid rows, is not needed.
        Some(db) => Schema::read_valid(&db).map_err(&unreadable)?.0,
        None => Schema::default(),
    };
    Ok(Arc::new(schema))
}

/// Returns a function that converts an error in reading the pages of `version`.
pub(crate) fn schema_failed(version: Version) -> impl Fn(FormatError) -> HistoryError {
    move |source| HistoryError::Schema { version, source }
}

/// The recently used schemas of a branch, newest first.
#[derive(Default)]
pub(crate) struct SchemaCache(VecDeque<CachedSchema>);

/// A schema, with the first and the last version that is known to have it.
struct CachedSchema {
    first: Version,
    last: Version,
    schema: Arc<Schema>,
}

impl CachedSchema {
    fn covers(&self, version: Version) -> bool {
        (self.first..=self.last).contains(&version)
    }
}

/// The cache holds the schemas before and after a batch, and one for a concurrent reader.
const CAPACITY: usize = 3;

impl SchemaCache {
    pub(crate) fn at(&self, version: Version) -> Option<Arc<Schema>> {
        let cached = self.0.iter().find(|cached| cached.covers(version))?;
        Some(cached.schema.clone())
    }

    pub(crate) fn add(&mut self, version: Version, schema: &Arc<Schema>) {
        self.0.truncate(CAPACITY - 1);
        self.0.push_front(CachedSchema {
            first: version,
            last: version,
            schema: schema.clone(),
        });
    }

    /// Records that `version` has the same schema as `base`.
    pub(crate) fn extend(&mut self, base: Version, version: Version) {
        if let Some(cached) = self.0.iter_mut().find(|cached| cached.covers(base)) {
            cached.last = cached.last.max(version);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_is_known_from_its_first_version_to_the_last_that_kept_it() {
        let mut schemas = SchemaCache::default();
        let old = Arc::new(Schema::default());
        let new = Arc::new(Schema::default());
        schemas.add(Version(4), &old);
        schemas.extend(Version(4), Version(6));
        // The schema of version 7, the base of version 9, is not cached.
        schemas.extend(Version(7), Version(9));
        schemas.add(Version(8), &new);

        for (version, expected) in [
            (3, None),
            (4, Some(&old)),
            (5, Some(&old)),
            (6, Some(&old)),
            (7, None),
            (9, None),
        ] {
            let cached = schemas.at(Version(version));
            assert_eq!(cached.is_some(), expected.is_some(), "{version}");
            if let (Some(cached), Some(expected)) = (&cached, expected) {
                assert!(Arc::ptr_eq(cached, expected), "{version}");
            }
        }
        assert!(
            schemas
                .at(Version(8))
                .is_some_and(|schema| Arc::ptr_eq(&schema, &new))
        );
    }

    #[test]
    fn the_oldest_schema_is_evicted() {
        let mut schemas = SchemaCache::default();
        for version in 1..=4 {
            schemas.add(Version(version), &Arc::default());
        }
        assert_eq!(
            [1, 2, 3, 4].map(|version| schemas.at(Version(version)).is_some()),
            [false, true, true, true]
        );
    }
}
