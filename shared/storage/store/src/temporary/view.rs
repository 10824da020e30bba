//! Gives one connection transactions on a [`TemporaryBranch`].

use std::sync::Arc;

use maniac_log::ReusedIds;
use parking_lot::Mutex;

use super::TemporaryBranch;
use crate::error::StoreError;
use crate::snapshot::Draft;

/// The free space is measured whenever the spill file has grown by this many bytes.
const SPACE_CHECK_BYTES: u64 = 1 << 20;

/// One connection's use of a temporary branch. As in SQLite's WAL mode, each reader sees the
/// commits before its transaction, and there is one writer at a time.
pub struct TemporaryView {
    branch: Arc<TemporaryBranch>,
    /// The pages of the transaction, with its own writes. `None` between transactions, and after
    /// the end of the branch.
    pages: Arc<Mutex<Option<Draft>>>,
    /// The number of commits in `pages`.
    commits: u64,
    is_writer: bool,
    /// The size up to which the spill file is known to fit on the disk.
    admitted_bytes: u64,
}

impl TemporaryView {
    /// Opens a view without a transaction.
    ///
    /// # Errors
    /// `TemporaryBranchEnded`.
    pub fn open(branch: Arc<TemporaryBranch>) -> Result<TemporaryView, StoreError> {
        let pages = Arc::default();
        let mut live = branch.live()?;
        live.views.retain(|view| view.strong_count() > 0);
        live.views.push(Arc::downgrade(&pages));
        drop(live);
        Ok(TemporaryView {
            branch,
            pages,
            commits: 0,
            is_writer: false,
            admitted_bytes: 0,
        })
    }

    /// Returns the branch.
    pub fn branch(&self) -> &Arc<TemporaryBranch> {
        &self.branch
    }

    /// Returns the number of commits that the current or the last transaction has seen.
    pub fn commits(&self) -> u64 {
        self.commits
    }

    /// Begins a transaction that sees all commits so far.
    ///
    /// # Errors
    /// `TemporaryBranchEnded`.
    pub fn begin(&mut self) -> Result<(), StoreError> {
        self.branch.check()?;
        let live = self.branch.live()?;
        *self.pages.lock() = Some(live.head.clone());
        self.commits = live.commits;
        Ok(())
    }

    /// Makes the transaction the branch's only writer.
    ///
    /// # Errors
    /// `Busy` if there is another one, `TemporaryBranchStale` if that has committed since this
    /// transaction began, and `TemporaryBranchEnded`.
    pub fn start_writing(&mut self) -> Result<(), StoreError> {
        let name = || self.branch.name.clone();
        let mut live = self.branch.live()?;
        if live.has_writer {
            return Err(StoreError::Busy {
                branch: name(),
                holder: None,
            });
        }
        if live.commits != self.commits {
            return Err(StoreError::TemporaryBranchStale { name: name() });
        }
        live.has_writer = true;
        self.is_writer = true;
        Ok(())
    }

    /// Runs `work` on the pages of the transaction, or on the newest ones if there is none. Only
    /// the edits of the writer can be committed.
    ///
    /// # Errors
    /// `TemporaryBranchEnded`.
    pub fn with_pages<T>(&self, work: impl FnOnce(&mut Draft) -> T) -> Result<T, StoreError> {
        if let Some(pages) = &mut *self.pages.lock() {
            return Ok(work(pages));
        }
        let mut head = self.branch.live()?.head.clone();
        Ok(work(&mut head))
    }

    /// Returns what the branch's commits have deleted since its base.
    ///
    /// # Errors
    /// `TemporaryBranchEnded`.
    pub fn reused_ids(&self) -> Result<ReusedIds, StoreError> {
        Ok(self.branch.live()?.reused_ids.clone())
    }

    /// Writes the page at byte `offset`.
    ///
    /// # Errors
    /// `TemporaryBranchFull`, `TemporaryBranchEnded`, or an error of [`Draft::write`].
    pub fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), StoreError> {
        let spilled_bytes = self.with_pages(|pages| pages.spilled_bytes())?;
        let store = &self.branch.store;
        // The pages of a read-only store spill elsewhere, so its `min_free` does not apply.
        if spilled_bytes > self.admitted_bytes && store.is_writable() {
            if !store.space_guard().fits(2 * SPACE_CHECK_BYTES)? {
                return Err(StoreError::TemporaryBranchFull {
                    path: store.path().to_owned(),
                    name: self.branch.name.clone(),
                });
            }
            self.admitted_bytes = spilled_bytes + SPACE_CHECK_BYTES;
        }
        self.with_pages(|pages| pages.write(bytes, offset))?
    }

    /// Makes the writer's pages the head of the branch. The transaction stays the writer.
    /// `deletions` compares the pages before and after it, and returns the ids that it has freed.
    ///
    /// # Errors
    /// `TemporaryBranchEnded`.
    pub fn commit(
        &mut self,
        deletions: impl FnOnce(&Draft, &Draft) -> ReusedIds,
    ) -> Result<(), StoreError> {
        let mut live = self.branch.live()?;
        if self.is_writer
            && let Some(pages) = &*self.pages.lock()
        {
            for (table, rowid) in deletions(&live.head, pages) {
                let lowest = live.reused_ids.entry(table).or_insert(rowid);
                *lowest = rowid.min(*lowest);
            }
            live.head = pages.clone();
            live.commits += 1;
            self.commits = live.commits;
        }
        Ok(())
    }

    /// Discards uncommitted writes, and lets another transaction write. This one can still read.
    pub fn stop_writing(&mut self) {
        let was_writer = std::mem::take(&mut self.is_writer);
        if was_writer && let Ok(mut live) = self.branch.live() {
            *self.pages.lock() = Some(live.head.clone());
            live.has_writer = false;
        }
    }

    /// Ends the transaction, and discards its uncommitted writes.
    pub fn end(&mut self) {
        self.stop_writing();
        *self.pages.lock() = None;
    }
}

impl Drop for TemporaryView {
    fn drop(&mut self) {
        self.stop_writing();
    }
}
