//! Iterates over a branch's log entries, and derives the changesets that the log does not store.
//!
//! SQLite can commit a state that it cannot read itself, such as an invalid schema. Such an entry
//! has the changes of the readable tables, and names the others. See `gaps`.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_diff::{Extent, resolve_references};
use maniac_sqlite_format::Table;
use maniac_store::{Entry, EntryKind, Store, StoreError};

use crate::HistoryError;
use crate::compare::{Comparison, compare};
use crate::gaps::{GapReader, Gaps};

/// Decides whether to derive a table's rows, given the version, the table at that version, and the
/// estimated size of its changes.
pub type TableFilter<'f> = &'f mut dyn FnMut(Version, &Table, Extent) -> bool;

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
        let result = match self.stored.next()? {
            Err(StoreError::HistoryPruned { .. })
                if self.skips_pruned && self.store.snapshot(self.branch, self.after).is_ok() =>
            {
                self.skip_to_head().and_then(|entry| self.derive_changes(entry, wanted))
            }
            entry => entry
                .map_err(HistoryError::from)
                .and_then(|entry| self.start().and_then(|()| self.derive_changes(entry, wanted))),
        };
        if let Ok(entry) = &result {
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
            time_ms: self.store.last_time_ms(),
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
    fn start(&mut self) -> Result<(), HistoryError> {
        if self.started {
            return Ok(());
        }
        if let Some(last) = self.after.0.checked_sub(1) {
            match self.check_previous(Version(last)) {
                // The stream begins with the oldest version that is kept.
                Err(HistoryError::Store(StoreError::HistoryPruned { .. })) => (),
                result => result?,
            }
        }
        self.started = true;
        Ok(())
    }

    fn check_previous(&mut self, before: Version) -> Result<(), HistoryError> {
        let last = self.store.entries(self.branch, before)?.up_to(self.after).next().transpose()?;
        last.map_or(Ok(()), |last| {
            self.derive_changes(last, &mut |_, _, extent| extent.bytes <= MAX_CHECKED_BYTES).map(drop)
        })
    }

    /// Fills in an entry's changesets by comparing snapshots, if the log does not store them or if
    /// a table was unreadable before the entry.
    fn derive_changes(&mut self, mut entry: Entry, wanted: TableFilter<'_>) -> Result<Entry, HistoryError> {
        if entry.fast_forward {
            let snapshot = |at| self.store.snapshot(self.branch, at);
            entry.pages = snapshot(entry.base)?.differing_pages(&snapshot(entry.version)?)?;
        }
        if entry.kind != EntryKind::Transaction || !entry.derived && self.gaps.is_empty() {
            return Ok(entry);
        }
        entry.derived = false;
        let references = entry.references.take();
        if self.gaps.is_empty() {
            let snapshot = |at| self.store.snapshot(self.branch, at);
            let (before, after) = (snapshot(entry.base)?, snapshot(entry.version)?);
            let mut wanted = |table: &Table, extent| wanted(entry.version, table, extent);
            let compared = match references {
                Some(references) => resolve_references(&before, &after, &references)
                    .map(|changeset| Comparison { changeset, ..Comparison::default() }),
                None => compare(&before, &after, &entry.pages, &mut wanted),
            };
            match compared {
                Ok(compared) => {
                    (entry.schema, entry.changeset) = (compared.schema, compared.changeset);
                    entry.left_out = compared.left_out;
                    return Ok(entry);
                }
                Err(error) if error.is_invalid_content() => {}
                Err(source) => return Err(HistoryError::Diff { version: entry.version, source }),
            }
        }
        GapReader { store: &self.store, branch: self.branch, gaps: &mut self.gaps }.derive_changes(&mut entry)?;
        Ok(entry)
    }
}
