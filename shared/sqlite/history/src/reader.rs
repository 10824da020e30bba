//! Iterates over a branch's log entries, and derives the changesets that the log does not store.
//!
//! SQLite can commit a state that it cannot read itself, such as an invalid schema. Such an entry
//! has the changes of the readable tables, and names the others. See `gaps`.

use std::time::Duration;

use maniac_base::Version;
use maniac_diff::{DiffError, Tracker, resolve_filtered, resolve_references};
use maniac_store::{Entry, EntryKind, Snapshot, StoreError};

use crate::compare::{EntryFilter, derive_changesets, list_rows, spanning_entry};
use crate::counts::{Counts, count_rows, derive_counts, exact_counts};
use crate::gaps::{GapReader, Gaps};
use crate::pieces::Pieces;
use crate::{HistoryError, Stream, TableRows};

/// Derives what a reader needs of a transaction from the snapshots before and after it.
type Derive<'f, T> = &'f mut dyn FnMut(&mut Entry, [&Snapshot; 2]) -> Result<T, DiffError>;

/// An entry with the result of its [`Derive`], or with `None` if it has its changesets instead.
type Derived<T> = Result<(Entry, Option<T>), HistoryError>;

/// Tables with more changed bytes are skipped when a stream checks the entry before its start.
const MAX_CHECKED_BYTES: u64 = 16 << 20;

impl Stream {
    /// Returns a reader of the transactions after a version of the branch or of its ancestors.
    ///
    /// # Errors
    /// `Store` if the branch does not exist or its log cannot be read.
    pub fn follow(&self, after: Version) -> Result<StreamReader, HistoryError> {
        let reader = self.entries(after)?;
        Ok(StreamReader {
            stored: reader.stored.transactions(),
            ..reader
        })
    }

    /// Like [`Stream::follow`], but tolerates pruned history. If `after` itself is still readable,
    /// for example because it has a tag, one transaction with the difference to the head replaces
    /// the pruned ones.
    ///
    /// # Errors
    /// See [`Stream::follow`].
    pub fn catch_up(&self, after: Version) -> Result<StreamReader, HistoryError> {
        Ok(StreamReader {
            skips_pruned: true,
            ..self.follow(after)?
        })
    }

    /// Like [`Stream::follow`], but includes the entries that are not transactions.
    pub(crate) fn entries(&self, after: Version) -> Result<StreamReader, HistoryError> {
        Ok(StreamReader {
            stream: self.clone(),
            stored: self.store.entries(self.branch, after)?,
            position: after,
            started: false,
            skips_pruned: false,
            failed: false,
            gaps: Gaps::default(),
        })
    }
}

/// Iterates over the transactions of a branch in commit order. Each has its changesets, or names
/// the tables that are unreadable.
///
/// It ends at the head as of its creation or its last [`poll`](StreamReader::poll). After an error,
/// the next call retries the same transaction.
pub struct StreamReader {
    stream: Stream,
    stored: maniac_store::Entries,
    /// The version of the last entry returned.
    position: Version,
    /// True once `gaps` reflects the tables that were unreadable at the start.
    started: bool,
    /// True if pruned entries are replaced by the difference to the head.
    skips_pruned: bool,
    /// True after an error: `stored` must then be reopened at `position`.
    failed: bool,
    /// The tables that are currently unreadable, and whose changes are deferred.
    gaps: Gaps,
}

impl Iterator for StreamReader {
    type Item = Result<Entry, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        // The filter accepts every table.
        self.next_wanted(&mut |_, _, _| true)
    }
}

impl StreamReader {
    /// Returns the version up to which all transactions have been returned. A consumer stores it in
    /// order to resume after a restart.
    pub fn last_version(&self) -> Version {
        self.position
    }

    /// Returns the stream that is being followed.
    pub fn stream(&self) -> &Stream {
        &self.stream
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
        let Some(entry) = next.transpose()? else {
            return Ok(None);
        };
        let rows = self
            .stream
            .rows(entry.version, entry.changeset.clone(), None);
        match rows {
            Ok(rows) => Ok(Some((entry, rows))),
            Err(error) => {
                // Go back, so that the next call retries this transaction.
                self.position = before;
                self.failed = true;
                Err(error)
            }
        }
    }

    /// Waits until the branch has a transaction after the position. Returns false on timeout.
    ///
    /// # Errors
    /// `Store` if the store can no longer be read.
    pub fn wait(&self, timeout: Option<Duration>) -> Result<bool, HistoryError> {
        let Stream { store, branch, .. } = &self.stream;
        let has_more = || match store.branch_head(*branch) {
            Ok(head) => head > self.position,
            // End the wait, so that the caller's next read reports the error.
            Err(_) => true,
        };
        Ok(store.wait_until(timeout, has_more)?)
    }

    /// Returns the next entry. If its changesets must be derived, `wanted` selects the tables.
    ///
    /// # Errors
    /// See [`StreamReader::poll`].
    pub fn next_wanted(&mut self, wanted: EntryFilter<'_>) -> Option<Result<Entry, HistoryError>> {
        let next = self.next_derived(&mut check_tables, &mut |entry, snapshots| {
            derive_changesets(entry, snapshots, wanted)
        })?;
        Some(next.map(|(entry, _)| entry))
    }

    /// Returns the next entry, with its row changes in pieces instead of in its changeset.
    pub(crate) fn next_in_pieces(&mut self) -> Option<Result<(Entry, Pieces), HistoryError>> {
        let next = self.next_derived(&mut check_tables, &mut derive_pieces)?;
        Some(next.map(|(mut entry, derived)| {
            let pieces = match derived {
                Some(pieces) => pieces,
                None => Pieces::Whole(std::mem::take(&mut entry.changeset)),
            };
            (entry, pieces)
        }))
    }

    /// Returns the next entry with the numbers of its changed rows. Its changeset may be missing.
    pub(crate) fn next_counted(&mut self) -> Option<Result<(Entry, Counts), HistoryError>> {
        let next = self.next_derived(
            &mut |entry, snapshots| exact_counts(entry, snapshots).map(drop),
            &mut derive_counts,
        )?;
        Some(next.and_then(|(entry, counts)| {
            let counts = match counts {
                Some(counts) => counts,
                None => count_rows(&entry.changeset).map_err(|source| HistoryError::Changeset {
                    version: entry.version,
                    source,
                })?,
            };
            Ok((entry, counts))
        }))
    }

    /// Returns the next entry. `check` reads the entry before the start, and `derive` the next one.
    fn next_derived<T>(
        &mut self,
        check: Derive<'_, ()>,
        derive: Derive<'_, T>,
    ) -> Option<Derived<T>> {
        if self.failed
            && let Err(error) = self.refresh()
        {
            return Some(Err(error));
        }
        let stored = self.stored.next()?;
        let result = self.derive_stored(stored, check, derive);
        self.failed = result.is_err();
        if let Ok((entry, _)) = &result {
            self.position = entry.version;
            self.stream.extend_cached_schema(entry);
        }
        Some(result)
    }

    /// Derives the changes of an entry of the log, or of the span that replaces pruned entries.
    fn derive_stored<T>(
        &mut self,
        stored: Result<Entry, StoreError>,
        check: Derive<'_, ()>,
        derive: Derive<'_, T>,
    ) -> Derived<T> {
        let entry = match stored {
            Ok(entry) => {
                self.start(check)?;
                entry
            }
            // The entries are gone, but the consumer's version can still be compared with the head.
            Err(StoreError::HistoryPruned { .. })
                if self.skips_pruned && self.stream.snapshot(self.position).is_ok() =>
            {
                self.skip_to_head()?
            }
            Err(error) => return Err(error.into()),
        };
        self.derive_changes(entry, derive)
    }

    /// Skips the search for tables that the previous entry left unreadable, which would compare the
    /// pages of a large transaction again. The caller has read the tables that it needs there.
    pub fn assume_readable(self) -> StreamReader {
        StreamReader {
            started: true,
            ..self
        }
    }

    /// Returns one entry that stands for all transactions up to the head, and continues after it.
    fn skip_to_head(&mut self) -> Result<Entry, HistoryError> {
        let Stream { store, branch, .. } = &self.stream;
        let head = store.refs().branch_by_id(*branch)?.head;
        let before = self.stream.snapshot(self.position)?;
        let after = self.stream.snapshot(head)?;
        tracing::info!(
            from = self.position.0,
            to = head.0,
            "history was pruned; catching up by comparing snapshots"
        );
        self.stored = self.stored.restart_after(head)?;
        self.started = true;
        let time_ms = crate::commit_time(store, *branch, head)?.unwrap_or(store.last_time_ms());
        Ok(spanning_entry(
            *branch,
            [self.position, head],
            time_ms,
            before.differing_pages(&after)?,
        ))
    }

    /// Ends the iteration at `version`, inclusive, until the next refresh or error.
    pub(crate) fn up_to(self, version: Version) -> StreamReader {
        StreamReader {
            stored: self.stored.up_to(version),
            ..self
        }
    }

    /// Makes newly committed entries available, after the end of the iteration or an error.
    fn refresh(&mut self) -> Result<(), HistoryError> {
        self.stored = self.stored.restart_after(self.position)?;
        if self.failed {
            self.failed = false;
            self.started = false;
            self.gaps = Gaps::default();
        }
        Ok(())
    }

    /// Finds the tables that the entry before the start left unreadable. Later entries would not
    /// reveal a corrupt leaf unless they changed it.
    fn start(&mut self, check: Derive<'_, ()>) -> Result<(), HistoryError> {
        if self.started {
            return Ok(());
        }
        // `entries` starts after the version that it is given, and no entry has version 0.
        if let Some(last) = self.position.0.checked_sub(1) {
            match self.check_previous(Version(last), check) {
                // The stream begins with the oldest version that is kept, so no entry precedes it.
                Err(HistoryError::Store(StoreError::HistoryPruned { .. })) => (),
                result => result?,
            }
        }
        self.started = true;
        Ok(())
    }

    /// Reads the entry after `before`, only to record in `gaps` what it has left unreadable.
    fn check_previous(
        &mut self,
        before: Version,
        check: Derive<'_, ()>,
    ) -> Result<(), HistoryError> {
        let entries = self.stream.store.entries(self.stream.branch, before)?;
        // `local` avoids fetching a pruned entry from the store's bucket.
        let last = entries.local().up_to(self.position).next().transpose()?;
        if let Some(last) = last {
            self.derive_changes(last, check)?;
        }
        Ok(())
    }

    /// Derives an entry's changes by comparing snapshots, if the log does not store them or if
    /// a table was unreadable before the entry.
    fn derive_changes<T>(&mut self, mut entry: Entry, derive: Derive<'_, T>) -> Derived<T> {
        // A fast-forward takes another branch's pages without logging them, so list those that
        // differ.
        if entry.fast_forward {
            entry.pages = entry.differing_pages(&self.stream.store, self.stream.branch)?;
        }
        // `gaps` has the tables that are unreadable at present. Without any, a logged changeset is
        // complete.
        if entry.kind != EntryKind::Transaction || (!entry.derived && self.gaps.is_empty()) {
            return Ok((entry, None));
        }
        entry.derived = false;

        if self.gaps.is_empty() {
            let before = self.stream.snapshot(entry.base)?;
            let after = self.stream.snapshot(entry.version)?;
            match derive(&mut entry, [&before, &after]) {
                Ok(derived) => {
                    entry.references = None;
                    return Ok((entry, Some(derived)));
                }
                // A table is unreadable, which the slower path below tolerates.
                Err(error) if error.is_invalid_content() => {}
                Err(source) => {
                    return Err(HistoryError::Diff {
                        version: entry.version,
                        source,
                    });
                }
            }
        }

        let mut gap_reader = GapReader {
            stream: &self.stream,
            gaps: &mut self.gaps,
        };
        gap_reader.derive_changes(&mut entry)?;
        entry.references = None;
        Ok((entry, None))
    }
}

/// Fills in the entry's schema changes, and returns its row changes.
fn derive_pieces(
    entry: &mut Entry,
    snapshots @ [before, after]: [&Snapshot; 2],
) -> Result<Pieces, DiffError> {
    if let Some(references) = &entry.references {
        return resolve_references(before, after, references).map(Pieces::Whole);
    }
    // `None` means that no table is filtered out.
    let (schema, rows) = list_rows(Tracker::new(before)?, snapshots, &entry.pages, None)?;
    entry.schema = schema;
    Ok(Pieces::Listed(
        rows,
        Box::new(snapshots.map(Snapshot::clone)),
    ))
}

/// Fails if a changed row is unreadable, unless its table's changes are too large to check.
fn check_tables(
    entry: &mut Entry,
    snapshots @ [before, after]: [&Snapshot; 2],
) -> Result<(), DiffError> {
    let is_small: maniac_diff::TableFilter<'_> = &mut |_, extent| extent.bytes <= MAX_CHECKED_BYTES;
    if let Some(references) = &entry.references {
        resolve_filtered(before, after, references, is_small)?;
    } else {
        list_rows(
            Tracker::new(before)?,
            snapshots,
            &entry.pages,
            Some(is_small),
        )?;
    }
    Ok(())
}
