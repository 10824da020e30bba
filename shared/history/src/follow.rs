//! The change stream of a branch, as used by the C library, mirrors and SQL functions.
//!
//! ```text
//!   log       41          42               43        44         45
//!             commit      branch created   commit    DDL        commit
//!   follower  Entry 41    skipped          Entry 43  Entry 44   Entry 45
//!   schemas   [41 .................... 43]           [44 ........ 45]     cached
//! ```
//!
//! A consumer stores the version of the last transaction that it has processed, and resumes from
//! there. Each entry names its unreadable tables, and the schemas omit them; see `entries`.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Version};
use maniac_diff::changed_rows;
use maniac_sqlite_format::{Database, Schema};
use maniac_store::{Entry, Header, Snapshot, Store, StoreError};
use parking_lot::Mutex;

use crate::entries::TableFilter;
use crate::pieces::Pieces;
use crate::schemas::{SchemaCache, schema_failed, sound_schema_of};
use crate::{Entries, HistoryError, TableRows, entries};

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
/// let mut follower = Stream::new(&store, BranchId::MAIN).follow(Version(0))?;
/// loop {
///     while let Some((entry, rows)) = follower.poll()? {
///         for row in rows {
///             println!("{}: {:?}", entry.version, row?);
///         }
///     }
///     follower.wait(None)?;
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct Stream {
    store: Arc<Store>,
    branch: BranchId,
    schemas: Arc<Mutex<SchemaCache>>,
}

impl Stream {
    /// Creates the stream of a branch. Nothing is read yet.
    pub fn new(store: &Arc<Store>, branch: BranchId) -> Stream {
        Stream { store: store.clone(), branch, schemas: Arc::default() }
    }

    /// Returns the store and the branch.
    pub fn source(&self) -> (&Arc<Store>, BranchId) {
        (&self.store, self.branch)
    }

    /// Returns a follower of the transactions after a version of the branch or of its ancestors.
    ///
    /// # Errors
    /// `Store` if the branch does not exist or its log cannot be read.
    pub fn follow(&self, after: Version) -> Result<Follower, HistoryError> {
        let entries = entries(&self.store, self.branch, after)?.transactions();
        Ok(Follower { stream: self.clone(), entries, position: after, skips_pruned: false, failed: false })
    }

    /// Like [`Stream::follow`], but tolerates pruned history. If `after` itself is still readable,
    /// one transaction with the difference to the head replaces the pruned ones.
    ///
    /// # Errors
    /// See [`Stream::follow`].
    pub fn catch_up(&self, after: Version) -> Result<Follower, HistoryError> {
        let entries = entries(&self.store, self.branch, after)?.transactions().skipping_pruned();
        Ok(Follower { stream: self.clone(), entries, position: after, skips_pruned: true, failed: false })
    }

    /// Like [`Stream::catch_up`], for a consumer that has successfully read the tables it needs at
    /// `after`. This skips the search for tables that `after` left unreadable, which would compare
    /// the pages of a large transaction again.
    ///
    /// # Errors
    /// See [`Stream::follow`].
    pub fn resume(&self, after: Version) -> Result<Follower, HistoryError> {
        let follower = self.catch_up(after)?;
        Ok(Follower { entries: follower.entries.assume_readable(), ..follower })
    }

    /// Like [`Stream::follow`], for a consumer that has read all tables at `after`.
    pub(crate) fn follow_readable(&self, after: Version) -> Result<Follower, HistoryError> {
        let follower = self.follow(after)?;
        Ok(Follower { entries: follower.entries.assume_readable(), ..follower })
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
    pub fn pending(&self, after: Version, limit: usize) -> Result<(usize, Option<i64>), HistoryError> {
        let (mut count, mut since) = (0, None);
        for header in self.headers(after)?.take(limit) {
            let header = match header {
                // `catch_up` returns the pruned range as one transaction.
                Err(HistoryError::Store(StoreError::HistoryPruned { .. })) if self.snapshot(after).is_ok() => {
                    return Ok((1, None));
                }
                header => header?,
            };
            since = since.or(Some(header.time_ms));
            count += 1;
        }
        Ok((count, since))
    }

    /// Returns the headers of the transactions after a version.
    pub(crate) fn headers(
        &self,
        after: Version,
    ) -> Result<impl Iterator<Item = Result<Header, HistoryError>>, HistoryError> {
        Ok(self.store.entries(self.branch, after)?.transactions().headers().map(|header| Ok(header?)))
    }

    /// Returns the readable part of the schema at a version.
    ///
    /// # Errors
    /// `Store` if the version is unavailable. `Schema` if `sqlite_schema` itself is unreadable.
    pub fn schema(&self, at: Version) -> Result<Arc<Schema>, HistoryError> {
        if let Some(known) = self.schemas.lock().at(at) {
            return Ok(known);
        }
        let schema = sound_schema_of(&self.snapshot(at)?)?;
        self.schemas.lock().add(at, &schema);
        Ok(schema)
    }

    /// Returns the schemas before and after a follower's entry, or `None` if it changed no schema.
    ///
    /// # Errors
    /// See [`Stream::schema`].
    pub fn schema_change(&self, entry: &Entry) -> Result<Option<SchemaChange>, HistoryError> {
        if entry.schema.is_empty() {
            return Ok(None);
        }
        let before = self.schema(entry.since)?;
        let after = self.changed(&before, entry)?;
        Ok(Some(SchemaChange { before, after }))
    }

    /// Decodes the changeset of version `at` into rows, for all tables or `only` for one.
    ///
    /// # Errors
    /// See [`Stream::schema`].
    pub fn rows(&self, at: Version, changeset: Vec<u8>, only: Option<String>) -> Result<TableRows, HistoryError> {
        let schema = if changeset.is_empty() { Arc::default() } else { self.schema(at)? };
        Ok(TableRows::new(changeset, schema, only))
    }

    /// Returns the schema after an entry, by parsing only the objects that it changed.
    fn changed(&self, before: &Schema, entry: &Entry) -> Result<Arc<Schema>, HistoryError> {
        let at = entry.version;
        let snapshot = self.snapshot(at)?;
        let after = match Database::open(&snapshot).map_err(schema_failed(at))? {
            Some(database) => match before.with_changes(&database, &changed_rows(&entry.schema)) {
                Ok(schema) => schema,
                // One of the changed objects is unreadable.
                Err(_) => {
                    let (mut schema, _) = Schema::read_valid(&database).map_err(schema_failed(at))?;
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
    fn extend_cached_schema(&self, entry: &Entry) {
        if entry.schema.is_empty() && entry.unreadable.iter().all(|unreadable| unreadable.table.is_some()) {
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

/// Iterates over the transactions of a branch in commit order.
///
/// It ends at the head as of its creation or its last [`refresh`](Follower::refresh). After an
/// error, the next call retries the same transaction.
pub struct Follower {
    stream: Stream,
    entries: Entries,
    position: Version,
    /// See `Stream::catch_up`.
    skips_pruned: bool,
    /// True after an error: `entries` must then be reopened at `position`.
    failed: bool,
}

impl Follower {
    /// Returns the version up to which all transactions have been returned. A consumer stores it in
    /// order to resume after a restart.
    pub fn last_version(&self) -> Version {
        self.position
    }

    /// Returns the stream that is being followed.
    pub fn stream(&self) -> &Stream {
        &self.stream
    }

    /// Makes newly committed transactions available, after the end of the iteration or an error.
    ///
    /// # Errors
    /// `Store` if the branch no longer exists or its log cannot be read.
    pub fn refresh(&mut self) -> Result<(), HistoryError> {
        match self.failed {
            true => {
                let entries = entries(&self.stream.store, self.stream.branch, self.position)?.transactions();
                self.entries = if self.skips_pruned { entries.skipping_pruned() } else { entries };
            }
            false => self.entries.refresh()?,
        }
        self.failed = false;
        Ok(())
    }

    /// Returns the next transaction with its rows, refreshing if necessary, or `None` if there is
    /// none.
    ///
    /// # Errors
    /// Fails if the transaction has been pruned or cannot be read. The position stays unchanged.
    pub fn poll(&mut self) -> Result<Option<(Entry, TableRows)>, HistoryError> {
        let before = self.position;
        let mut next = self.next();
        if next.is_none() {
            self.refresh()?;
            next = self.next();
        }
        let Some(entry) = next.transpose()? else { return Ok(None) };
        let rows = self.stream.rows(entry.version, entry.changeset.clone(), None);
        let rows = rows.inspect_err(|_| (self.position, self.failed) = (before, true))?;
        Ok(Some((entry, rows)))
    }

    /// Waits until the branch has a transaction after the position. Returns false on timeout.
    ///
    /// # Errors
    /// `Store` if the store can no longer be read.
    pub fn wait(&self, timeout: Option<Duration>) -> Result<bool, HistoryError> {
        let Stream { store, branch, .. } = &self.stream;
        let has_more = || store.branch_head(*branch).map_or(true, |head| head > self.position);
        Ok(store.wait_until(timeout, has_more)?)
    }
}

impl Iterator for Follower {
    type Item = Result<Entry, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_wanted(&mut |_, _, _| true)
    }
}

impl Follower {
    /// Returns the next transaction. If its changesets must be derived, `wanted` selects the
    /// tables.
    pub fn next_wanted(&mut self, wanted: TableFilter<'_>) -> Option<Result<Entry, HistoryError>> {
        let next = self.advance(|entries| Some(entries.next_wanted(wanted)?.map(|entry| (entry, ()))))?;
        Some(next.map(|(entry, ())| entry))
    }

    /// Returns the next transaction, with its row changes in pieces instead of in its changeset.
    pub(crate) fn next_in_pieces(&mut self) -> Option<Result<(Entry, Pieces), HistoryError>> {
        self.advance(Entries::next_in_pieces)
    }

    /// Ends the iteration at `version`, inclusive, until the next refresh or error.
    pub(crate) fn up_to(self, version: Version) -> Follower {
        Follower { entries: self.entries.up_to(version), ..self }
    }

    fn advance<T>(
        &mut self,
        next: impl FnOnce(&mut Entries) -> Option<Result<(Entry, T), HistoryError>>,
    ) -> Option<Result<(Entry, T), HistoryError>> {
        if self.failed
            && let Err(error) = self.refresh()
        {
            return Some(Err(error));
        }
        let entry = next(&mut self.entries)?.inspect_err(|_| self.failed = true);
        if let Ok((entry, _)) = &entry {
            self.position = entry.version;
            self.stream.extend_cached_schema(entry);
        }
        Some(entry)
    }
}
