//! Iterates over a branch's log entries, and derives the changesets that the log does not store.
//!
//! SQLite can commit a state that it cannot read itself, such as an invalid schema. Such an entry
//! has the changes of the readable tables, and names the others. See `gaps`.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_diff::{DiffError, Extent, Tracker, resolve_filtered, resolve_references};
use maniac_sqlite_format::Table;
use maniac_store::{Entry, EntryKind, Snapshot, Store, StoreError};

use crate::HistoryError;
use crate::compare::{compare, list_rows};
use crate::counts::{Counts, count_rows, derive_counts, exact_counts};
use crate::gaps::{GapReader, Gaps};
use crate::pieces::Pieces;

/// Decides whether to derive a table's rows, given the version, the table at that version, and the
/// estimated size of its changes.
pub type TableFilter<'f> = &'f mut dyn FnMut(Version, &Table, Extent) -> bool;

/// Derives what a reader needs of a transaction from the snapshots before and after it.
type Derive<'f, T> = &'f mut dyn FnMut(&mut Entry, [&Snapshot; 2]) -> Result<T, DiffError>;

/// An entry with the result of its [`Derive`], or with `None` if it has its changesets instead.
type Derived<T> = Result<(Entry, Option<T>), HistoryError>;

/// Tables with more changed bytes are skipped when a stream checks the entry before its start.
const MAX_CHECKED_BYTES: u64 = 16 << 20;

/// Returns the entries of a branch after a version. Every transaction has its changesets, or names
/// the tables that are unreadable.
///
/// # Errors
/// `Store` if the branch does not exist or its log cannot be read.
pub fn entries(store: &Arc<Store>, branch: BranchId, after: Version) -> Result<Entries, HistoryError> {
    let stored = store.entries(branch, after)?;
    Ok(Entries {
        store: store.clone(),
        branch,
        stored,
        after,
        started: false,
        skips_pruned: false,
        gaps: Gaps::default(),
    })
}

/// The iterator that [`entries`] returns.
pub struct Entries {
    store: Arc<Store>,
    branch: BranchId,
    stored: maniac_store::Entries,
    /// The version of the last entry returned.
    after: Version,
    /// True once `gaps` reflects the tables that were unreadable at the start.
    started: bool,
    /// True if pruned entries are replaced by the difference to the head.
    skips_pruned: bool,
    gaps: Gaps,
}

impl Iterator for Entries {
    type Item = Result<Entry, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_wanted(&mut |_, _, _| true)
    }
}

impl Entries {
    /// Returns the next entry. If its changesets must be derived, `wanted` selects the tables.
    pub fn next_wanted(&mut self, wanted: TableFilter<'_>) -> Option<Result<Entry, HistoryError>> {
        let next =
            self.next_derived(&mut check_tables, &mut |entry, snapshots| derive_changesets(entry, snapshots, wanted))?;
        Some(next.map(|(entry, _)| entry))
    }

    /// Returns the next entry, with its row changes in pieces instead of in its changeset.
    pub(crate) fn next_in_pieces(&mut self) -> Option<Result<(Entry, Pieces), HistoryError>> {
        Some(self.next_derived(&mut check_tables, &mut derive_pieces)?.map(|(mut entry, pieces)| {
            let pieces = pieces.unwrap_or_else(|| Pieces::Whole(std::mem::take(&mut entry.changeset)));
            (entry, pieces)
        }))
    }

    /// Returns the next entry with the numbers of its changed rows. Its changeset may be missing.
    pub(crate) fn next_counted(&mut self) -> Option<Result<(Entry, Counts), HistoryError>> {
        let next =
            self.next_derived(&mut |entry, snapshots| exact_counts(entry, snapshots).map(drop), &mut derive_counts)?;
        Some(next.and_then(|(entry, counts)| {
            let counts = counts.map_or_else(|| count_rows(&entry.changeset), Ok);
            let counts = counts.map_err(|source| HistoryError::Changeset { version: entry.version, source })?;
            Ok((entry, counts))
        }))
    }

    /// `check` reads the entry before the start, and `derive` the next one.
    fn next_derived<T>(&mut self, check: Derive<'_, ()>, derive: Derive<'_, T>) -> Option<Derived<T>> {
        let result = match self.stored.next()? {
            Err(StoreError::HistoryPruned { .. })
                if self.skips_pruned && self.store.snapshot(self.branch, self.after).is_ok() =>
            {
                self.skip_to_head().and_then(|entry| self.derive_changes(entry, derive))
            }
            entry => entry
                .map_err(HistoryError::from)
                .and_then(|entry| self.start(check).and_then(|()| self.derive_changes(entry, derive))),
        };
        if let Ok((entry, _)) = &result {
            self.after = entry.version;
        }
        Some(result)
    }

    /// Replaces pruned entries by one entry with the difference to the head. This requires that the
    /// version before them is still readable, for example because it has a tag.
    pub fn skipping_pruned(self) -> Entries {
        Entries { skips_pruned: true, ..self }
    }

    /// Skips the check for tables that the previous entry left unreadable, which can cost as much
    /// as deriving that entry's changesets.
    pub(crate) fn assume_readable(self) -> Entries {
        Entries { started: true, ..self }
    }

    fn skip_to_head(&mut self) -> Result<Entry, HistoryError> {
        let head = self.store.refs().branch_by_id(self.branch)?.head;
        let (before, after) = (self.store.snapshot(self.branch, self.after)?, self.store.snapshot(self.branch, head)?);
        tracing::info!(from = self.after.0, to = head.0, "history was pruned; catching up by comparing snapshots");
        self.stored = self.stored.restart_after(head)?;
        self.started = true;
        Ok(Entry {
            version: head,
            branch: self.branch,
            base: self.after,
            time_ms: crate::commit_time(&self.store, self.branch, head)?.unwrap_or(self.store.last_time_ms()),
            kind: EntryKind::Transaction,
            is_resync: false,
            fast_forward: false,
            bytes: 0,
            pages: before.differing_pages(&after)?,
            schema: Vec::new(),
            changeset: Vec::new(),
            derived: true,
            references: None,
            left_out: Vec::new(),
            since: self.after,
            reaches: self.after,
            unreadable: Vec::new(),
        })
    }

    /// Restricts the iterator to transactions.
    pub fn transactions(self) -> Entries {
        Entries { stored: self.stored.transactions(), ..self }
    }

    /// Restricts the iterator to versions up to and including `version`.
    pub fn up_to(self, version: Version) -> Entries {
        Entries { stored: self.stored.up_to(version), ..self }
    }

    /// Extends the iterator to the entries that have been committed since it was created.
    ///
    /// # Errors
    /// `Store` if the branch no longer exists or its log cannot be read.
    pub fn refresh(&mut self) -> Result<(), HistoryError> {
        self.stored = self.stored.restart_after(self.after)?;
        Ok(())
    }

    /// Finds the tables that the entry before the start left unreadable. Later entries would not
    /// reveal a corrupt leaf unless they changed it.
    fn start(&mut self, check: Derive<'_, ()>) -> Result<(), HistoryError> {
        if self.started {
            return Ok(());
        }
        if let Some(last) = self.after.0.checked_sub(1) {
            match self.check_previous(Version(last), check) {
                // The stream begins with the oldest version that is kept.
                Err(HistoryError::Store(StoreError::HistoryPruned { .. })) => (),
                result => result?,
            }
        }
        self.started = true;
        Ok(())
    }

    fn check_previous(&mut self, before: Version, check: Derive<'_, ()>) -> Result<(), HistoryError> {
        let last = self.store.entries(self.branch, before)?.local().up_to(self.after).next().transpose()?;
        last.map_or(Ok(()), |last| self.derive_changes(last, check).map(drop))
    }

    /// Derives an entry's changes by comparing snapshots, if the log does not store them or if
    /// a table was unreadable before the entry.
    fn derive_changes<T>(&mut self, mut entry: Entry, derive: Derive<'_, T>) -> Derived<T> {
        if entry.fast_forward {
            entry.pages = entry.differing_pages(&self.store, self.branch)?;
        }
        if entry.kind != EntryKind::Transaction || !entry.derived && self.gaps.is_empty() {
            return Ok((entry, None));
        }
        entry.derived = false;
        if self.gaps.is_empty() {
            let snapshot = |at| self.store.snapshot(self.branch, at);
            let (before, after) = (snapshot(entry.base)?, snapshot(entry.version)?);
            match derive(&mut entry, [&before, &after]) {
                Ok(derived) => return Ok((Entry { references: None, ..entry }, Some(derived))),
                Err(error) if error.is_invalid_content() => {}
                Err(source) => return Err(HistoryError::Diff { version: entry.version, source }),
            }
        }
        GapReader { store: &self.store, branch: self.branch, gaps: &mut self.gaps }.derive_changes(&mut entry)?;
        Ok((Entry { references: None, ..entry }, None))
    }
}

fn derive_changesets(
    entry: &mut Entry,
    [before, after]: [&Snapshot; 2],
    wanted: TableFilter<'_>,
) -> Result<(), DiffError> {
    let compared = compare(before, after, &entry.pages, entry.references.as_deref(), &mut |table, extent| {
        wanted(entry.version, table, extent)
    })?;
    (entry.schema, entry.changeset, entry.left_out) = (compared.schema, compared.changeset, compared.left_out);
    Ok(())
}

fn derive_pieces(entry: &mut Entry, snapshots @ [before, after]: [&Snapshot; 2]) -> Result<Pieces, DiffError> {
    if let Some(references) = &entry.references {
        return resolve_references(before, after, references).map(Pieces::Whole);
    }
    let (schema, rows) = list_rows(Tracker::new(before)?, snapshots, &entry.pages, None)?;
    entry.schema = schema;
    Ok(Pieces::Listed(rows, Box::new(snapshots.map(Snapshot::clone))))
}

/// Fails if a changed row is unreadable, unless its table's changes are too large to check.
fn check_tables(entry: &mut Entry, snapshots @ [before, after]: [&Snapshot; 2]) -> Result<(), DiffError> {
    let is_small: maniac_diff::TableFilter<'_> = &mut |_, extent| extent.bytes <= MAX_CHECKED_BYTES;
    match &entry.references {
        Some(references) => resolve_filtered(before, after, references, is_small).map(drop),
        None => list_rows(Tracker::new(before)?, snapshots, &entry.pages, Some(is_small)).map(drop),
    }
}
