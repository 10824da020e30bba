//! The entries of a branch's line with their changesets, also those that the log leaves to be derived.
//!
//! SQLite commits what it can't read itself, such as a schema of nonsense. Such an entry has the changes of the tables
//! that can be read, and names the others; `gaps` has the rest.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_diff::Extent;
use maniac_sqlite_format::Table;
use maniac_store::{Entry, EntryKind, Store, StoreError};

use crate::HistoryError;
use crate::compare::compare;
use crate::gaps::{GapReader, Gaps};

/// Is told a version, a table as it is there, and about how much of it changed.
pub type Wanted<'f> = &'f mut dyn FnMut(Version, &Table, Extent) -> bool;

/// Bytes of a table's changed rows that are looked at where a stream begins behind them.
const START: u64 = 16 << 20;

/// `Store::entries`, where every transaction has its changesets, or says why not.
pub fn entries(store: &Arc<Store>, branch: BranchId, after: Version) -> Result<Entries, HistoryError> {
    let stored = store.entries(branch, after)?;
    Ok(Entries { store: store.clone(), branch, stored, after, started: false, leaps: false, gaps: Gaps::default() })
}

pub struct Entries {
    store: Arc<Store>,
    branch: BranchId,
    stored: maniac_store::Entries,
    /// The newest version that was told.
    after: Version,
    /// Whether something could not be read where this began is known.
    started: bool,
    /// Where entries are gone, the difference to the head comes instead.
    leaps: bool,
    gaps: Gaps,
}

impl Iterator for Entries {
    type Item = Result<Entry, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_wanted(&mut |_, _, _| true)
    }
}

impl Entries {
    /// The next entry, without the rows of tables that are not wanted, if its changesets have to be derived.
    pub fn next_wanted(&mut self, wanted: Wanted<'_>) -> Option<Result<Entry, HistoryError>> {
        let told = match self.stored.next()? {
            Err(StoreError::Forgotten { .. }) if self.leaps && self.store.snapshot(self.branch, self.after).is_ok() => {
                self.leap().and_then(|entry| self.tell(entry, wanted))
            }
            entry => {
                entry.map_err(HistoryError::from).and_then(|entry| self.start().and_then(|()| self.tell(entry, wanted)))
            }
        };
        if let Ok(entry) = &told {
            self.after = entry.version;
        }
        Some(told)
    }

    /// Has one entry, with the difference to the head, instead of those that are not kept any more, if the version in front of
    /// them is: somebody has given it a tag.
    pub fn leaping(self) -> Entries {
        Entries { leaps: true, ..self }
    }

    /// Does not look what the entry in front of them left open, which may take as long as to tell it.
    pub(crate) fn behind_whole(self) -> Entries {
        Entries { started: true, ..self }
    }

    fn leap(&mut self) -> Result<Entry, HistoryError> {
        let head = self.store.branch_by_id(self.branch)?.head;
        let (before, after) = (self.store.snapshot(self.branch, self.after)?, self.store.snapshot(self.branch, head)?);
        self.stored = self.stored.again(head)?;
        self.started = true;
        Ok(Entry {
            version: head,
            branch: self.branch,
            base: self.after,
            time_ms: self.store.last_time_ms(),
            kind: EntryKind::Transaction,
            bytes: 0,
            pages: before.differing_pages(&after)?,
            schema: Vec::new(),
            changeset: Vec::new(),
            derived: true,
            left_out: Vec::new(),
            since: self.after,
            reaches: self.after,
            unreadable: Vec::new(),
        })
    }

    /// The transactions among them.
    pub fn transactions(self) -> Entries {
        Entries { stored: self.stored.transactions(), ..self }
    }

    /// Those of them up to a version.
    pub fn up_to(self, version: Version) -> Entries {
        Entries { stored: self.stored.up_to(version), ..self }
    }

    /// Goes on, after the end, with what was committed since.
    pub fn more(&mut self) -> Result<(), HistoryError> {
        self.stored = self.stored.again(self.after)?;
        Ok(())
    }

    /// What the entry that was told last left open, in a stream that was read up to there: leaves that it damaged are not
    /// looked at again by one that changes others.
    fn start(&mut self) -> Result<(), HistoryError> {
        if self.started {
            return Ok(());
        }
        if let Some(last) = self.after.0.checked_sub(1) {
            match self.tell_again(Version(last)) {
                // The stream begins with the oldest version that is kept.
                Err(HistoryError::Store(StoreError::Forgotten { .. })) => (),
                told => told?,
            }
        }
        self.started = true;
        Ok(())
    }

    fn tell_again(&mut self, before: Version) -> Result<(), HistoryError> {
        let last = self.store.entries(self.branch, before)?.up_to(self.after).next().transpose()?;
        last.map_or(Ok(()), |last| self.tell(last, &mut |_, _, extent| extent.bytes <= START).map(drop))
    }

    /// Compares the snapshots before and after, where the entry says that its changesets follow from them, and where
    /// something could not be read before.
    fn tell(&mut self, mut entry: Entry, wanted: Wanted<'_>) -> Result<Entry, HistoryError> {
        if entry.kind != EntryKind::Transaction || !entry.derived && self.gaps.is_empty() {
            return Ok(entry);
        }
        entry.derived = false;
        if self.gaps.is_empty() {
            let snapshot = |at| self.store.snapshot(self.branch, at);
            let (before, after) = (snapshot(entry.base)?, snapshot(entry.version)?);
            let mut wanted = |table: &Table, extent| wanted(entry.version, table, extent);
            match compare(&before, &after, &entry.pages, &mut wanted) {
                Ok(compared) => {
                    (entry.schema, entry.changeset) = (compared.schema, compared.changeset);
                    entry.left_out = compared.left_out;
                    return Ok(entry);
                }
                Err(error) if error.is_about_content() => {}
                Err(source) => return Err(HistoryError::Diff { version: entry.version, source }),
            }
        }
        GapReader { store: &self.store, branch: self.branch, gaps: &mut self.gaps }.tell(&mut entry)?;
        Ok(entry)
    }
}
