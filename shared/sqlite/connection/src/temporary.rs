//! Presents a [`TemporaryBranch`] as a database file, and turns it into an ordinary branch.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Kind, PageNo, PageSource, Version};
use maniac_store::{Ending, ReusedIds, Snapshot, StoreError, TemporaryBranch, TemporaryView};

use crate::committer::StoreCommitter;
use crate::database::{Database, Target};
use crate::error::ConnectionError;
use crate::process::Process;
use crate::reused_ids::{CommitPages, InsertWatch, deleted_ends};
use crate::state::Level;
use crate::{bytes, page_one};

/// An open temporary branch, with the operations that SQLite performs on a database file.
///
/// Its commit cannot fail for lack of space, so it happens in SQLite's second phase. A rollback
/// has no such phase, and its writes are discarded with the lock.
pub struct TemporaryDatabase {
    view: TemporaryView,
    level: Level,
    has_uncommitted_writes: bool,
    /// The pages that the transaction has written.
    written: Vec<PageNo>,
    /// The host gives it the counters of its connection.
    pub insert_watch: InsertWatch,
    /// True if the host's page cache may be stale.
    must_reread: bool,
}

impl TemporaryDatabase {
    /// Opens the branch without a lock.
    ///
    /// # Errors
    /// Fails if the branch has ended.
    pub fn open(branch: Arc<TemporaryBranch>) -> Result<TemporaryDatabase, ConnectionError> {
        Ok(TemporaryDatabase {
            view: TemporaryView::open(branch)?,
            level: Level::Unlocked,
            has_uncommitted_writes: false,
            written: Vec::new(),
            insert_watch: InsertWatch::default(),
            must_reread: false,
        })
    }

    /// Returns the branch.
    pub fn branch(&self) -> &Arc<TemporaryBranch> {
        self.view.branch()
    }

    /// Returns the current lock level.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Acquires `level` and all lower levels.
    ///
    /// # Errors
    /// As for [`TemporaryView::start_writing`]. The lower locks stay held.
    pub fn lock(&mut self, level: Level) -> Result<(), ConnectionError> {
        if level >= Level::Shared && self.level == Level::Unlocked {
            let seen_commits = self.view.commits();
            self.view.begin()?;
            // A writer in exclusive locking mode does not always increment the change counter.
            self.must_reread |= self.view.commits() != seen_commits;
            self.level = Level::Shared;
        }
        if level >= Level::Reserved && self.level == Level::Shared {
            self.view.start_writing()?;
        }
        self.level = self.level.max(level);
        Ok(())
    }

    /// Lowers the lock to `Shared` or `Unlocked`, and discards uncommitted writes.
    pub fn unlock(&mut self, level: Level) {
        self.must_reread |= mem::take(&mut self.has_uncommitted_writes);
        self.written.clear();
        if level == Level::Unlocked {
            self.view.end();
        } else {
            self.view.stop_writing();
        }
        self.level = self.level.min(level);
    }

    /// Returns the size of the database in bytes.
    ///
    /// # Errors
    /// Fails if the branch has ended.
    pub fn size(&self) -> Result<u64, ConnectionError> {
        Ok(self.view.with_pages(|pages| bytes::length(pages))?)
    }

    /// Returns the size of a page in bytes, or `None` if the first write may still choose it.
    ///
    /// # Errors
    /// Fails if the branch has ended.
    pub fn page_size(&self) -> Result<Option<usize>, ConnectionError> {
        let size = self.view.with_pages(|pages| pages.page_size())?;
        Ok((size != 0).then_some(size))
    }

    /// Fills `out` from byte `offset`. Returns false for a short read, whose remainder is
    /// zero-filled.
    ///
    /// # Errors
    /// Fails if the branch has ended, or a page is unavailable or corrupt.
    pub fn read(&mut self, out: &mut [u8], offset: u64) -> Result<bool, ConnectionError> {
        let is_complete = self
            .view
            .with_pages(|pages| bytes::read(pages, out, offset))??;
        if self.must_reread && page_one::fail_cache_check(out, offset) {
            self.must_reread = false;
        }
        Ok(is_complete)
    }

    /// Replaces the page at byte `offset`.
    ///
    /// # Errors
    /// Fails without the write lock, if `bytes` is not one aligned page, and as
    /// [`TemporaryView::write`] does.
    pub fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), ConnectionError> {
        self.start_change()?;
        if !offset.is_multiple_of(bytes.len() as u64) {
            return Err(ConnectionError::PartOfPage);
        }
        self.written
            .push(PageNo((offset / bytes.len() as u64 + 1) as u32));
        if offset == 0 {
            page_one::check_page_size(bytes)?;
            // A copied database may declare WAL mode, but a branch has no WAL file.
            if let Some(bytes) = page_one::without_wal(bytes) {
                self.must_reread = true;
                return Ok(self.view.write(&bytes, offset)?);
            }
        }
        Ok(self.view.write(bytes, offset)?)
    }

    /// Truncates the database to `size` bytes.
    ///
    /// # Errors
    /// Fails without the write lock, or if the branch has ended.
    pub fn truncate(&mut self, size: u64) -> Result<(), ConnectionError> {
        self.start_change()?;
        Ok(self.view.with_pages(|pages| pages.truncate(size))?)
    }

    /// Makes the transaction's writes visible to later transactions.
    ///
    /// # Errors
    /// Fails if the branch has ended.
    pub fn commit(&mut self) -> Result<(), ConnectionError> {
        if !self.has_uncommitted_writes {
            return Ok(());
        }
        self.written.sort_unstable();
        self.written.dedup();

        // The branch is kept as one commit, so note now what that would no longer show.
        self.view.commit(|before, after| {
            let pages = CommitPages {
                before,
                after,
                written: &self.written,
            };
            let mut reused_ids = deleted_ends(pages).unwrap_or_default();
            reused_ids.extend(self.insert_watch.take_reused_ids(pages));
            reused_ids
        })?;
        self.written.clear();
        self.has_uncommitted_writes = false;
        Ok(())
    }

    fn start_change(&mut self) -> Result<(), ConnectionError> {
        if self.level < Level::Reserved {
            return Err(ConnectionError::ReadOnly);
        }
        self.has_uncommitted_writes = true;
        Ok(())
    }
}

/// Turns a temporary branch into the ordinary branch `name`, which forks from its base and has all
/// its changes in one transaction. Returns the head of that branch. `timeout` limits the wait for
/// the write lock of each of the two.
///
/// # Errors
/// `Busy` if a transaction keeps writing to the temporary branch, and the errors of
/// [`maniac_store::Refs::create_branch_from_base`] and of a commit. After an error, the temporary
/// branch is as before.
pub fn keep_temporary(
    process: &Arc<Process>,
    temporary: &Arc<TemporaryBranch>,
    name: &str,
    timeout: Duration,
) -> Result<Version, ConnectionError> {
    // Exclude other writers, whose commits would be lost with the temporary branch.
    let mut view = TemporaryView::open(temporary.clone())?;
    wait_for_write_lock(&mut view, timeout)?;
    let content = view.with_pages(|pages| pages.clone().finish())?;
    let reused_ids = view.reused_ids()?;

    let refs = temporary.store().refs();
    let branch = refs.create_branch_from_base(name, temporary)?;
    match commit_changes(process, branch.id, &content, reused_ids, timeout) {
        Ok(version) => {
            temporary.end(Ending::Kept(name.to_owned()));
            Ok(version)
        }
        // Another writer has committed to the new branch already, so it must stay.
        Err(error) if error.kind() == Kind::Stale => Err(error),
        Err(error) => {
            if let Err(error) = refs.drop_branch(name) {
                (process.warn)(&format!(
                    "cannot drop the unfinished branch {name}: {error}"
                ));
            }
            Err(error)
        }
    }
}

fn wait_for_write_lock(view: &mut TemporaryView, timeout: Duration) -> Result<(), StoreError> {
    const RETRY_INTERVAL: Duration = Duration::from_millis(1);
    let mut time_left = timeout;
    loop {
        view.begin()?;
        match view.start_writing() {
            // A commit came between the two calls, so its writer may have finished.
            Err(StoreError::TemporaryBranchStale { .. }) => continue,
            Err(StoreError::Busy { .. }) if !time_left.is_zero() => (),
            outcome => return outcome,
        }
        view.branch().store().disk().sleep(RETRY_INTERVAL);
        time_left = time_left.saturating_sub(RETRY_INTERVAL);
    }
}

/// Commits the pages that `content` has changed to a branch that has its base, as if one
/// transaction of SQLite had written them.
fn commit_changes(
    process: &Arc<Process>,
    branch: BranchId,
    content: &Snapshot,
    reused_ids: ReusedIds,
    timeout: Duration,
) -> Result<Version, ConnectionError> {
    let base = content.original();
    let target = Target {
        branch,
        at: None,
        read_only: false,
    };
    let store = base.store().clone();
    let mut database = Database::open(process, Arc::new(StoreCommitter), store, target);
    database.begin(timeout, &|| false)?;
    let head = database.version()?;
    if head != base.version() {
        let base = base.version();
        return Err(ConnectionError::Stale { base, head });
    }

    let page_size = content.page_size() as u64;
    // The content may have a new header from a VACUUM, which lacks the base's journal mode.
    database.begin_vacuum();
    for no in base.differing_pages(content)? {
        database.write(&content.page(no)?, u64::from(no.0 - 1) * page_size)?;
    }
    database.truncate(bytes::length(content))?;
    database.reused_ids = reused_ids;
    database.commit(None)?;
    database.finish_commit()?;
    database.version()
}
