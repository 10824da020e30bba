//! The change stream of a branch, as used by the C library, mirrors and SQL functions.
//!
//! ```text
//!   log       41          42               43        44         45
//!             commit      branch created   commit    DDL        commit
//!   reader    Entry 41    skipped          Entry 43  Entry 44   Entry 45
//!   schemas   [41 .................... 43]           [44 ........ 45]     cached
//! ```
//!
//! A consumer stores the version of the last transaction that it has processed, and resumes from
//! there. Each entry names its unreadable tables, and the schemas omit them; see `reader`.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_diff::changed_rows;
use maniac_sql::Name;
use maniac_sqlite_format::{Database, Schema};
use maniac_store::{Entry, Header, Snapshot, Store, StoreError};
use parking_lot::Mutex;

use crate::schemas::{SchemaCache, schema_failed, sound_schema_of};
use crate::{HistoryError, TableRows};

/// The change stream of one branch. Clones share a cache of recently used schemas, whose mutex is
/// never held during a call to the store.
///
/// # Examples
///
/// Print every row change of `main`, and wait for more:
///
/// ```no_run
/// use maniac_base::{BranchId, Version};
/// use maniac_history::Stream;
/// use maniac_store::{OpenOptions, Store};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let store = Store::open("shop.maniac".as_ref(), OpenOptions::default())?;
/// let mut reader = Stream::new(&store, BranchId::MAIN).follow(Version(0))?;
/// loop {
///     while let Some((entry, rows)) = reader.poll()? {
///         for row in rows {
///             println!("{}: {:?}", entry.version, row?);
///         }
///     }
///     reader.wait(None)?;
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct Stream {
    pub(crate) store: Arc<Store>,
    pub(crate) branch: BranchId,
    schemas: Arc<Mutex<SchemaCache>>,
}

impl Stream {
    /// Creates the stream of a branch. Nothing is read yet.
    pub fn new(store: &Arc<Store>, branch: BranchId) -> Stream {
        Stream {
            store: store.clone(),
            branch,
            schemas: Arc::default(),
        }
    }

    /// Returns the store and the branch.
    pub fn source(&self) -> (&Arc<Store>, BranchId) {
        (&self.store, self.branch)
    }

    /// Returns the version of the branch's newest transaction.
    ///
    /// # Errors
    /// `Store` if the branch no longer exists.
    pub fn head(&self) -> Result<Version, HistoryError> {
        Ok(self.store.branch_head(self.branch)?)
    }

    /// Returns the snapshot of the branch at a version.
    ///
    /// # Errors
    /// `Store` if the version does not exist or has been pruned.
    pub fn snapshot(&self, at: Version) -> Result<Snapshot, HistoryError> {
        Ok(self.store.snapshot(self.branch, at)?)
    }

    /// Returns the number of transactions after a version, up to `limit`, and the commit time of
    /// the first in milliseconds since the Unix epoch. No rows are read.
    ///
    /// # Errors
    /// `Store` if the log cannot be read.
    pub fn pending(
        &self,
        after: Version,
        limit: usize,
    ) -> Result<(usize, Option<i64>), HistoryError> {
        let mut count = 0;
        let mut since = None;
        for header in self.headers(after)?.take(limit) {
            let header = match header {
                // `catch_up` returns the pruned range as one transaction.
                Err(HistoryError::Store(StoreError::HistoryPruned { .. }))
                    if self.snapshot(after).is_ok() =>
                {
                    return Ok((1, None));
                }
                header => header?,
            };
            since.get_or_insert(header.time_ms);
            count += 1;
        }
        Ok((count, since))
    }

    /// Returns the headers of the transactions after a version.
    pub(crate) fn headers(
        &self,
        after: Version,
    ) -> Result<impl Iterator<Item = Result<Header, HistoryError>>, HistoryError> {
        Ok(self
            .store
            .entries(self.branch, after)?
            .transactions()
            .headers()
            .map(|header| Ok(header?)))
    }

    /// Returns the readable part of the schema at a version.
    ///
    /// # Errors
    /// `Store` if the version is unavailable. `Schema` if `sqlite_schema` itself is unreadable.
    pub fn schema(&self, at: Version) -> Result<Arc<Schema>, HistoryError> {
        if let Some(cached) = self.schemas.lock().at(at) {
            return Ok(cached);
        }
        let schema = sound_schema_of(&self.snapshot(at)?)?;
        self.schemas.lock().add(at, &schema);
        Ok(schema)
    }

    /// Returns the schemas before and after a reader's entry, or `None` if it changed no schema.
    ///
    /// # Errors
    /// See [`Stream::schema`].
    pub fn schema_change(&self, entry: &Entry) -> Result<Option<SchemaChange>, HistoryError> {
        if entry.schema.is_empty() {
            return Ok(None);
        }
        // `since` is the entry's base, or an earlier version if the database was unreadable in
        // between.
        let before = self.schema(entry.since)?;
        let after = self.changed(&before, entry)?;
        Ok(Some(SchemaChange { before, after }))
    }

    /// Decodes the changeset of version `at` into rows, for all tables or `only` for one.
    ///
    /// # Errors
    /// See [`Stream::schema`].
    pub fn rows(
        &self,
        at: Version,
        changeset: Vec<u8>,
        only: Option<Name>,
    ) -> Result<TableRows, HistoryError> {
        let schema = if changeset.is_empty() {
            Arc::default()
        } else {
            self.schema(at)?
        };
        Ok(TableRows::new(changeset, schema, only))
    }

    /// Returns the schema after an entry, by parsing only the objects that it changed.
    fn changed(&self, before: &Schema, entry: &Entry) -> Result<Arc<Schema>, HistoryError> {
        let at = entry.version;
        let snapshot = self.snapshot(at)?;
        let after = match Database::open(&snapshot).map_err(schema_failed(at))? {
            Some(database) => match before.with_changes(&database, &changed_rows(&entry.schema)) {
                Ok(schema) => schema,
                // One of the changed objects is unreadable, so read all the valid ones instead.
                Err(_) => {
                    let (mut schema, _) =
                        Schema::read_valid(&database).map_err(schema_failed(at))?;
                    // Reuse the unchanged objects, since the two schemas are compared by pointer.
                    schema.share(before);
                    schema
                }
            },
            None => Schema::default(),
        };
        let after = Arc::new(after);
        self.schemas.lock().add(at, &after);
        Ok(after)
    }

    /// Extends the cached schema to the entry's version, if the entry left the schema unchanged.
    pub(crate) fn extend_cached_schema(&self, entry: &Entry) {
        // An unreadable item without a table means that the whole database, with its schema, is
        // unknown.
        if entry.schema.is_empty()
            && entry
                .unreadable
                .iter()
                .all(|unreadable| unreadable.table.is_some())
        {
            self.schemas.lock().extend(entry.since, entry.version);
        }
    }
}

/// The schemas before and after an entry. They share the unchanged objects.
pub struct SchemaChange {
    /// The schema that the entry started from.
    pub before: Arc<Schema>,
    /// The schema at the entry's version.
    pub after: Arc<Schema>,
}
