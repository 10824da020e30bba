//! Iterates over the log entries of a branch and its ancestors, in version order.

use std::sync::Arc;

use maniac_base::{BranchId, PageNo, Version};
use maniac_log::{Defect, EntryKind, Header, ReusedIds, TARGET_BYTES, TransactionNote};

use crate::archive::Reach;
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::index::Lineage;
use crate::snapshot::Snapshot;
use crate::store::Store;
use crate::version_ref::VersionRef;

/// A transaction, or another entry that affects a branch.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The version of the entry.
    pub version: Version,
    /// The branch on which it was committed.
    pub branch: BranchId,
    /// The version that it was built on.
    pub base: Version,
    /// Milliseconds since 1970-01-01 UTC.
    pub time_ms: i64,
    /// The kind of the entry.
    pub kind: EntryKind,
    /// See [`TransactionNote::is_resync`].
    pub is_resync: bool,
    /// See [`TransactionNote::restored`].
    pub restored: Option<Version>,
    /// The rows that the transaction has replaced by new ones, as far as that is known.
    pub reused_ids: ReusedIds,
    /// True if the transaction merges another branch.
    pub is_merge: bool,
    /// See [`Header::fast_forward`]. More pages than `pages` then differ from the base.
    pub fast_forward: bool,
    /// Its size in the log, in bytes.
    pub bytes: u64,
    /// Pages that it wrote, in ascending order.
    pub pages: Vec<PageNo>,
    /// Session changeset of the changed `sqlite_schema` rows; empty if there are none.
    pub schema: Vec<u8>,
    /// Session changeset of the changed rows, in the shapes of the schema after the transaction.
    pub changeset: Vec<u8>,
    /// True if the changesets are not stored, and must be derived by comparing snapshots.
    pub derived: bool,
    /// The positions of the changed rows, if the log stores them in place of the changesets. The
    /// schema is then unchanged.
    pub references: Option<Vec<u8>>,
    /// The tables that the reader excluded when the changesets were derived.
    pub left_out: Vec<String>,
    /// The version that the changesets apply to. This is `base`, unless that is unreadable and they
    /// were derived from an earlier version.
    pub since: Version,
    /// The oldest version that any part of the changesets applies to. A table that becomes readable
    /// again reports all changes since it was last readable.
    pub reaches: Version,
    /// The tables whose changes are missing because a snapshot cannot be read.
    pub unreadable: Vec<Unreadable>,
}

impl Entry {
    /// Returns the pages that may differ between the entry's base and its version on `branch`.
    ///
    /// Both are read from the checkpoint before the entry if possible. A comparison of two
    /// checkpoints would include the pages that were only moved or recompressed.
    ///
    /// # Errors
    /// As for [`Store::snapshot`].
    pub fn differing_pages(
        &self,
        store: &Arc<Store>,
        branch: BranchId,
    ) -> Result<Vec<PageNo>, StoreError> {
        store.epochs().refresh()?;
        match self.differing_pages_in_one_epoch(store, branch) {
            // That epoch is pruned, but a later checkpoint may still have both versions.
            Err(StoreError::HistoryPruned { .. }) => {
                let before = store.snapshot(branch, self.base)?;
                before.differing_pages(&store.snapshot(branch, self.version)?)
            }
            pages => pages,
        }
    }

    /// Compares both versions in the epoch that contains the entry.
    fn differing_pages_in_one_epoch(
        &self,
        store: &Arc<Store>,
        branch: BranchId,
    ) -> Result<Vec<PageNo>, StoreError> {
        let epochs = store.epochs();
        // `reaching` returns the epoch of the entry after the given version, from the bucket if
        // needed.
        let previous = Version(self.version.0 - 1);
        let epoch = epochs.reaching(&epochs.current(), previous, Reach::Archive)?;
        let snapshot = |at| {
            Snapshot::from_lineage(store, &epoch, branch, &[(self.branch, at)], Reach::Archive)
        };
        snapshot(self.base)?.differing_pages(&snapshot(self.version)?)
    }
}

/// A table whose changes cannot be reported yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable {
    /// The name of the table, or `None` if no table is readable.
    pub table: Option<String>,
    /// Its name when it was last readable, if it has been renamed.
    pub was: Option<String>,
    /// The error that reading it gave.
    pub reason: String,
}

/// The iterator that [`Store::entries`] returns. An item is `HistoryPruned` if the entry is no
/// longer stored, and `Log` or `Archive` if it cannot be read.
pub struct Entries {
    store: Arc<Store>,
    /// The epoch that is being read.
    epoch: Arc<Epoch>,
    lineage: Lineage,
    next: Version,
    head: Version,
    /// The segment that was read last.
    segment: Option<u32>,
    /// True if entries other than transactions are skipped.
    transactions: bool,
    reach: Reach,
}

/// The outcome of looking for the epoch of the next entry.
enum EpochSearch {
    /// The iterator's epoch now contains the entry.
    Found,
    /// No entry before this version is wanted, so the iteration continues there.
    SkipTo(Version),
}

impl Iterator for Entries {
    type Item = Result<Entry, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let position = self.find()?;
        Some(position.and_then(|(segment, offset)| self.read(segment, offset)))
    }
}

impl Entries {
    pub(crate) fn new(
        store: &Arc<Store>,
        branch: BranchId,
        after: Version,
    ) -> Result<Entries, StoreError> {
        let head = store.epochs().refresh()?;
        let epoch = store.epochs().current();
        let index = epoch.index.read();
        store.epochs().known_branch(&index, branch)?;
        Ok(Entries {
            store: store.clone(),
            epoch: epoch.clone(),
            lineage: index.lineage(branch, head),
            next: after.next(),
            head,
            segment: None,
            transactions: false,
            reach: Reach::Archive,
        })
    }

    /// Ends the iteration at `version`, inclusive.
    pub fn up_to(self, version: Version) -> Entries {
        Entries {
            head: self.head.min(version),
            ..self
        }
    }

    /// Fails with `HistoryPruned` instead of reading the store's bucket.
    pub fn local(self) -> Entries {
        Entries {
            reach: Reach::Local,
            ..self
        }
    }

    /// Yields only transactions. The log before the newest checkpoint is not read if the branch has
    /// no remaining transaction there.
    pub fn transactions(self) -> Entries {
        Entries {
            transactions: true,
            ..self
        }
    }

    /// Returns a new iterator with the same filter, from after `after` to the current head.
    ///
    /// # Errors
    /// As for [`Store::entries`].
    pub fn restart_after(&self, after: Version) -> Result<Entries, StoreError> {
        // The first step of a lineage is the branch itself.
        let (branch, _) = self.lineage[0];
        Ok(Entries {
            transactions: self.transactions,
            reach: self.reach,
            ..Entries::new(&self.store, branch, after)?
        })
    }

    /// Yields only the headers, at a cost that is independent of the size of the entries. Its
    /// items fail as those of [`Entries`] do.
    pub fn headers(mut self) -> impl Iterator<Item = Result<Header, StoreError>> {
        std::iter::from_fn(move || {
            let position = self.find()?;
            Some(position.and_then(|(segment, offset)| {
                Ok(self.epoch.log_reader.segment(segment).entry(offset)?.header)
            }))
        })
    }

    /// Returns the segment and offset of the next entry.
    fn find(&mut self) -> Option<Result<(u32, u64), StoreError>> {
        while self.next <= self.head {
            let version = self.next;
            match self.find_epoch(version) {
                Ok(EpochSearch::Found) => self.next = version.next(),
                Ok(EpochSearch::SkipTo(later)) => {
                    self.next = later;
                    continue;
                }
                Err(error) => {
                    // End the iteration after an error.
                    self.next = self.head.next();
                    return Some(Err(error));
                }
            }
            let (segment, offset) = {
                let index = self.epoch.index.read();
                let meta = index.entry(version)?;
                // An entry that has lost a conflict, or only changes a tag or a setting, has no
                // effect on a branch.
                let is_wanted = meta.takes_effect
                    && (!self.transactions || meta.is_transaction)
                    && self
                        .lineage
                        .iter()
                        .any(|(branch, limit)| *branch == meta.branch && version <= *limit);
                if !is_wanted {
                    continue;
                }
                (meta.segment, meta.offset)
            };
            // Keep only one segment in memory at a time.
            if let Some(previous) = self.segment.replace(segment)
                && previous != segment
            {
                self.epoch.log_reader.segment(previous).release();
            }
            return Some(Ok((segment, offset)));
        }
        None
    }

    /// Switches to the epoch that contains `version`, unless that entry can be skipped.
    fn find_epoch(&mut self, version: Version) -> Result<EpochSearch, StoreError> {
        let is_here = {
            let index = self.epoch.index.read();
            index.start() < version && version <= index.last()
        };
        if is_here {
            return Ok(EpochSearch::Found);
        }
        if self.transactions
            && let Some(start) = self.skip_to_checkpoint(version)
        {
            return Ok(EpochSearch::SkipTo(start));
        }

        // Keep only one segment in memory at a time.
        self.segment = None;
        self.epoch.log_reader.release();
        let before = Version(version.0 - 1);
        let epochs = self.store.epochs();
        self.epoch = match epochs.containing(&epochs.current(), before) {
            Ok(epoch) => epoch,
            Err(error @ StoreError::HistoryPruned { .. }) => {
                // Pruned entries can be skipped if none was a transaction of this lineage.
                if let Ok(Some(oldest)) = epochs.equivalent_checkpoint(&self.lineage, before) {
                    return Ok(EpochSearch::SkipTo(oldest.next()));
                }
                // Otherwise read them from the bucket. This returns `error` if `reach` forbids
                // that.
                epochs.archived(self.reach, VersionRef::Version(before), error)?
            }
            Err(error) => return Err(error),
        };
        Ok(EpochSearch::Found)
    }

    /// Returns the first version after the newest checkpoint, if the lineage has no transaction
    /// between `version` and that checkpoint.
    fn skip_to_checkpoint(&self, version: Version) -> Option<Version> {
        let epoch = self.store.epochs().current();
        let index = epoch.index.read();
        // The nearest branch that existed at the checkpoint has the lineage's last commit before
        // it.
        let last_commit = self.lineage.iter().find_map(|(branch, limit)| {
            let before = index.branch_or_dropped(*branch)?.checkpoint_head()?;
            Some(before.min(*limit))
        })?;
        if last_commit < version && version <= index.start() {
            Some(index.start().next())
        } else {
            None
        }
    }

    /// Decodes the entry at a position that `find` has returned.
    fn read(&self, segment: u32, offset: u64) -> Result<Entry, StoreError> {
        let segment = self.epoch.log_reader.segment(segment);
        let entry = segment.entry(offset)?;
        let corrupt = |defect: Defect| defect.at(segment.path(), offset);
        let header = entry.header;
        // Pages are verified when they are read. Verifying them here would load all of a large
        // transaction into memory.
        if !header.has_only_pages() {
            entry.check_body().map_err(corrupt)?;
        }
        let mut changeset = entry.changeset().map_err(corrupt)?.into_owned();
        // A derived entry stores row references in the place of its changeset.
        let references = if header.derived && !changeset.is_empty() {
            Some(std::mem::take(&mut changeset))
        } else {
            None
        };
        let note = if header.kind == Some(EntryKind::Transaction) && header.note_len > 0 {
            TransactionNote::decode(&entry.note().map_err(corrupt)?).unwrap_or_default()
        } else {
            TransactionNote::default()
        };
        let decoded = Entry {
            version: header.version,
            branch: header.branch,
            base: header.base,
            time_ms: header.time_ms,
            kind: header.kind.expect("entries that count are of known kinds"),
            is_resync: note.is_resync,
            restored: note.restored,
            reused_ids: note.reused_ids,
            is_merge: note.merged.is_some(),
            fast_forward: header.fast_forward,
            bytes: header.length,
            pages: entry.frames().map(|frame| frame.page).collect(),
            schema: entry.schema().map_err(corrupt)?.into_owned(),
            changeset,
            references,
            derived: header.derived,
            // These fields change only when a higher layer derives the changesets from the pages.
            left_out: Vec::new(),
            since: header.base,
            reaches: header.base,
            unreadable: Vec::new(),
        };
        // Release the memory that verifying a large entry has mapped.
        if header.length > TARGET_BYTES {
            segment.release();
        }
        Ok(decoded)
    }
}
