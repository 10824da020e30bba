//! An open database. Its methods correspond to the calls that SQLite makes on a file:
//!
//! ```text
//!   lock(Shared)     pins the branch's head          write            into the transaction
//!   lock(Reserved)   takes the branch's write lock   commit           makes it a version
//!   lock(Exclusive)  precedes the commit              finish_commit   after it
//!   stop_writing, unlock: release the locks
//! ```

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_diff::PageHints;
use maniac_store::{Durability, QueueTicket, ReusedIds, Store, Transaction};

use crate::capture::{Capture, Captures};
use crate::committer::Committer;
use crate::error::ConnectionError;
use crate::freshness::{LockPurpose, ReadLevel};
use crate::peers::{ConnectionId, Journalled, WriterRegistration};
use crate::placeholder::Placeholder;
use crate::process::Process;
use crate::reused_ids::InsertWatch;
use crate::state::{ConnectionState, Level, Transition};
use crate::view::View;
use crate::{bytes, file_attributes, page_one};

/// An open branch of a store, with the operations that SQLite performs on a database file.
///
/// Reads at `Shared` or above see one snapshot. Writes need `Reserved`, and stay private until the
/// commit. The branch's write lock is taken before any lock of [`Process`].
pub struct Database {
    pub(crate) process: Arc<Process>,
    pub(crate) committer: Arc<dyn Committer>,
    pub(crate) view: View,
    /// Derives the row changes of commits. The process's connections to a branch share it.
    pub(crate) capture: Arc<Capture>,
    /// The pages that SQLite has accessed, which spare `capture` a search of the database.
    pub(crate) hints: PageHints,
    read_only: bool,
    pub(crate) durability: Durability,
    /// The source branch and version, if the next commit is a merge.
    pub(crate) merged: Option<(BranchId, Version)>,
    /// The version from which the next commit restores rows, if it is an undo.
    pub(crate) restored: Option<Version>,
    /// The reused ids of the next commit, if it joins several transactions.
    pub(crate) reused_ids: ReusedIds,
    /// The host gives it the counters of its connection.
    pub insert_watch: InsertWatch,
    /// True while SQLite has a journal open for this database, which means that it has changed
    /// pages.
    journalled: Journalled,
    /// True if the host's page cache may be stale.
    must_reread: bool,
    pub(crate) state: ConnectionState,
}

/// The branch and version to open.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The branch.
    pub branch: BranchId,
    /// A fixed version, which implies read-only access. `None` follows the head.
    pub at: Option<Version>,
    /// True to reject writes.
    pub read_only: bool,
}

impl Database {
    /// Opens a database. All databases of one store in a process must use the same committer.
    pub fn open(
        process: &Arc<Process>,
        committer: Arc<dyn Committer>,
        store: Arc<Store>,
        target: Target,
    ) -> Database {
        let Target {
            branch,
            at,
            read_only,
        } = target;
        Database {
            // An attachment is a cache that the store keeps for a higher layer.
            capture: store.attachment::<Captures>().of(branch),
            read_only: read_only || at.is_some() || !store.is_writable(),
            view: View::new(store, branch, at),
            process: process.clone(),
            committer,
            durability: Durability::Full,
            merged: None,
            restored: None,
            reused_ids: ReusedIds::new(),
            insert_watch: InsertWatch::default(),
            hints: PageHints::default(),
            journalled: Journalled::default(),
            must_reread: false,
            state: ConnectionState::Unlocked(None),
        }
    }

    /// Returns the store.
    pub fn store(&self) -> &Arc<Store> {
        self.view.store()
    }

    /// Returns the branch.
    pub fn branch(&self) -> BranchId {
        self.view.branch()
    }

    /// Returns true if writes are rejected.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Returns the flag that the host sets while it has a journal open for this database.
    pub fn journalled(&self) -> Journalled {
        self.journalled.clone()
    }

    /// Sets the durability of subsequent commits.
    pub fn set_durability(&mut self, durability: Durability) {
        self.durability = durability;
    }

    /// Returns how old a read on a cluster's node may be. It is `Local` at first.
    pub fn read_level(&self) -> ReadLevel {
        self.view.freshness.level
    }

    /// Sets the read level of subsequent transactions.
    pub fn set_read_level(&mut self, level: ReadLevel) {
        self.view.freshness.level = level;
    }

    /// Records the source branch and version of a merge in the next commit.
    pub fn set_merged(&mut self, merged: Option<(BranchId, Version)>) {
        self.merged = merged;
    }

    /// Records in the next commit that it is an undo, which restores rows of an earlier version.
    pub fn set_restored(&mut self, restored: Option<Version>) {
        self.restored = restored;
    }

    /// Returns the current lock level.
    pub fn level(&self) -> Level {
        self.state.level()
    }

    /// Returns the version that this connection sees, after waiting for it to be committed.
    ///
    /// # Errors
    /// Fails if that version was lost, or the staleness bound cannot be met.
    pub fn version(&mut self) -> Result<Version, ConnectionError> {
        self.state.await_published(Duration::MAX)?;
        match self.state.snapshot() {
            Some(snapshot) => Ok(snapshot.version()),
            // No snapshot is pinned, so answer with the one that a new transaction would get.
            None => {
                self.view.catch_up()?;
                Ok(self.view.newest()?.version())
            }
        }
    }

    /// Acquires `level` and all lower levels. The databases of one connection that hold `Exclusive`
    /// commit together.
    ///
    /// # Errors
    /// `Busy` and `Stale` leave the lower locks held. To wait for other writers, use `begin`.
    pub fn lock(
        &mut self,
        level: Level,
        connection: Option<ConnectionId>,
    ) -> Result<(), ConnectionError> {
        self.lock_for(level, connection, &|| LockPurpose::Read)
    }

    /// Like [`Database::lock`], for a host that can say why it wants the lock. `purpose` is called
    /// only on a node that must catch up, or that refuses the write lock.
    ///
    /// # Errors
    /// As for [`Database::lock`].
    pub fn lock_for(
        &mut self,
        level: Level,
        connection: Option<ConnectionId>,
        purpose: &dyn Fn() -> LockPurpose,
    ) -> Result<(), ConnectionError> {
        // This fails in a forked child of the process that opened the store.
        self.store().check_process()?;
        if level >= Level::Shared && self.level() == Level::Unlocked {
            // After a truncation, SQLite's page cache may hold pages of a lost version.
            self.must_reread |= self.view.was_truncated();
            let was_schema_only = self.view.freshness.is_schema_only();
            self.transition(|state, database| state.pin(&mut database.view, purpose))?;
            // Pinning may have waited through an election, which can truncate the log.
            self.must_reread |= self.view.was_truncated();
            // Pages from SQLite's cache would bypass `check_read`. Empty it only once, because that
            // restarts a backup, which would never get past its first page.
            // Empty it afterwards too, since it may hold a placeholder.
            self.must_reread |= self.view.freshness.is_schema_only() != was_schema_only;
        }
        if level >= Level::Reserved && self.level() == Level::Shared {
            if self.placeholder()?.is_some() {
                // No commit may build on pages that the store does not have.
                self.view.freshness.check_current(self.store())?;
            }
            // A branch that follows a plain SQLite file is written only by that file's capture.
            self.view.check_not_followed()?;
            self.transition(|state, database| state.reserve(&mut database.view, purpose))?;
        }
        if level >= Level::Exclusive && !self.journalled.load(Ordering::Relaxed) {
            // SQLite has no journal open for this database, so it was only read. The version that
            // it read must be committed before the connection's other databases commit.
            self.state.await_published(Duration::MAX)?;
        }
        if let Some(write_state) = self.state.write_state() {
            write_state.level = write_state.level.max(level);
            // Register as one of the connection's writers, so that they can commit together.
            if level == Level::Exclusive
                && write_state.registration.is_none()
                && let Some(connection) = connection
            {
                let writers = self.process.writers.clone();
                let journalled = self.journalled.clone();
                write_state.registration =
                    Some(WriterRegistration::new(writers, connection, journalled));
            }
        }
        Ok(())
    }

    /// Downgrades to `Shared` and discards uncommitted writes.
    pub fn stop_writing(&mut self) {
        self.state = mem::replace(&mut self.state, ConnectionState::Broken).stop_writing();
    }

    /// Releases all locks. If the write lock was just refused, returns the queue ticket on which
    /// the caller waits before it retries.
    pub fn unlock(&mut self) -> Option<Arc<QueueTicket>> {
        let (state, ticket) = mem::replace(&mut self.state, ConnectionState::Broken).unlock();
        self.state = state;
        ticket
    }

    /// Begins a write transaction on the head of the branch. Writers are served in arrival order.
    ///
    /// # Errors
    /// Returns `Busy` or `Stale` if `timeout` passes or `stop` returns true first.
    pub fn begin(
        &mut self,
        timeout: Duration,
        stop: &dyn Fn() -> bool,
    ) -> Result<(), ConnectionError> {
        let mut time_left = timeout;
        loop {
            // Without a connection id, this database commits by itself.
            let refusal = match self.lock(Level::Reserved, None) {
                Err(error) if error.is_busy() => error,
                outcome => return outcome,
            };
            // Without a ticket there is no place in the queue on which to wait.
            let Some(ticket) = self.unlock() else {
                return Err(refusal);
            };
            if time_left.is_zero() || stop() {
                return Err(refusal);
            }
            let waited = ticket.wait(time_left, stop);
            time_left = time_left.saturating_sub(waited);
        }
    }

    /// Returns the pages that stand in for the pinned ones, if the transaction needs any.
    fn placeholder(&self) -> Result<Option<Placeholder>, ConnectionError> {
        if !self.view.freshness.is_schema_only() {
            return Ok(None);
        }
        match self.state.pages()? {
            Some(pages) => Placeholder::of(pages),
            None => Ok(None),
        }
    }

    /// Returns the size of the database in bytes.
    ///
    /// # Errors
    /// Fails if no snapshot can be taken.
    pub fn size(&mut self) -> Result<u64, ConnectionError> {
        if let Some(placeholder) = self.placeholder()? {
            return Ok(bytes::length(&placeholder));
        }
        match self.state.pages()? {
            Some(pages) => Ok(bytes::length(pages)),
            // SQLite may ask before it has taken a lock, when no snapshot is pinned.
            None => Ok(bytes::length(&self.view.newest()?)),
        }
    }

    /// Checks that the host may read at byte `offset`. `purpose` is called only in a transaction
    /// that a node has allowed for the schema, although it may be behind.
    ///
    /// # Errors
    /// `NotCurrent` if such a transaction reads other pages, as the backup API does.
    pub fn check_read(
        &self,
        offset: u64,
        purpose: &dyn Fn() -> LockPurpose,
    ) -> Result<(), ConnectionError> {
        let is_header = offset <= page_one::CHANGE_COUNTER as u64;
        if !is_header {
            self.view.freshness.check_page_read(self.store(), purpose)?;
        }
        Ok(())
    }

    /// Fills `out` from byte `offset`. Returns false for a short read, whose remainder is
    /// zero-filled.
    ///
    /// # Errors
    /// Fails if a page is unavailable or corrupt.
    pub fn read(&mut self, out: &mut [u8], offset: u64) -> Result<bool, ConnectionError> {
        if let Some(placeholder) = self.placeholder()? {
            // Its header differs from every stored one, so SQLite's cache check needs no help.
            return Ok(bytes::read(&placeholder, out, offset)?);
        }
        let outcome = match self.state.pages()? {
            Some(pages) => bytes::read(pages, out, offset),
            // SQLite reads the header before it has taken a lock, when no snapshot is pinned.
            None => bytes::read(&self.view.newest()?, out, offset),
        };
        let is_complete = match outcome {
            Ok(is_complete) => is_complete,
            Err(error) => {
                let error = ConnectionError::from(error);
                // This records any corruption, and makes the next transaction reopen the store's
                // files.
                self.view.note_failure(&error);
                return Err(error);
            }
        };

        // Remember what was read from the start of a page, for a commit that may follow.
        if is_complete
            && !self.read_only
            && let Some(page_size) = self.state.pages()?.map(PageSource::page_size)
            && offset.checked_rem(page_size as u64) == Some(0)
        {
            let no = PageNo((offset / page_size as u64 + 1) as u32);
            // SQLite may read only the start of an overflow page, so a part of a page counts too.
            self.hints.record_read(no, out);
            // The store has verified this page for the read, and need not do so again for the
            // commit.
            if out.len() == page_size
                && let Some(verified) = self.state.verified_pages()
            {
                verified.keep(no, out);
            }
        }

        if self.must_reread && page_one::fail_cache_check(out, offset) {
            self.must_reread = false;
        }
        Ok(is_complete)
    }

    /// Replaces the page at byte `offset`.
    ///
    /// # Errors
    /// Fails without the write lock, or if `bytes` is not one aligned page of the store's page
    /// size.
    pub fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), ConnectionError> {
        if !offset.is_multiple_of(bytes.len() as u64) {
            return Err(ConnectionError::PartOfPage);
        }
        let page = u32::try_from(offset / bytes.len() as u64 + 1)
            .map_err(|_| ConnectionError::TooManyPages)?;
        if page == 1 {
            page_one::check_page_size(bytes)?;
            if let Some(bytes) = self.with_journal_mode(bytes)? {
                // The stored page differs from the one in SQLite's cache.
                self.must_reread = true;
                return Ok(self.transaction()?.write(PageNo(page), &bytes)?);
            }
        }
        self.hints.record_write(PageNo(page), bytes);
        Ok(self.transaction()?.write(PageNo(page), bytes)?)
    }

    /// Announces that VACUUM is about to rewrite all pages under the current write lock.
    pub fn begin_vacuum(&mut self) {
        if let Some(write_state) = self.state.write_state() {
            write_state.is_vacuum = true;
        }
    }

    /// Returns page 1 with WAL mode as an attribute, or `None` if it can be stored as it is.
    fn with_journal_mode(&mut self, page: &[u8]) -> Result<Option<Vec<u8>>, ConnectionError> {
        // A copied database may declare WAL mode, but a store has no WAL.
        if let Some(mut page) = page_one::without_wal(page) {
            file_attributes::set_wal(&mut page, true);
            return Ok(Some(page));
        }
        // VACUUM builds a new header without the attributes, so restore the mode of the old one.
        let is_vacuum = self
            .state
            .write_state()
            .is_some_and(|state| state.is_vacuum);
        if !is_vacuum || !page_one::is_plain(page) {
            return Ok(None);
        }
        let base = self.transaction()?.base();
        if base.page_count() == 0 || !file_attributes::has_wal(&base.page(PageNo(1))?) {
            return Ok(None);
        }
        let mut page = page.to_vec();
        file_attributes::set_wal(&mut page, true);
        Ok(Some(page))
    }

    /// Truncates the database to `size` bytes.
    ///
    /// # Errors
    /// Returns `ReadOnly` without the write lock.
    pub fn truncate(&mut self, size: u64) -> Result<(), ConnectionError> {
        if !matches!(self.state, ConnectionState::Writing(_)) && size >= self.size()? {
            // The preceding commit has already truncated the database to the size in its header.
            return Ok(());
        }
        let transaction = self.transaction()?;
        let page_size = transaction.page_size() as u64;
        // An empty database has no page size yet, and nothing to truncate.
        if page_size != 0 {
            transaction.truncate(size.div_ceil(page_size) as u32);
        }
        Ok(())
    }

    /// Returns the write transaction, which the first write starts. A write after `commit` belongs
    /// to a rollback, in which SQLite restores the old pages.
    fn transaction(&mut self) -> Result<&mut Transaction, ConnectionError> {
        if self.read_only {
            return Err(ConnectionError::ReadOnly);
        }
        if !matches!(self.state, ConnectionState::Writing(_)) {
            self.state = mem::replace(&mut self.state, ConnectionState::Broken).begin();
        }
        match &mut self.state {
            ConnectionState::Writing(writing) => Ok(&mut writing.transaction),
            ConnectionState::Broken => Err(ConnectionError::Broken),
            // The write lock is not held.
            _ => Err(ConnectionError::ReadOnly),
        }
    }

    /// Applies a state transition.
    pub(crate) fn transition<T>(
        &mut self,
        transition: impl FnOnce(ConnectionState, &mut Database) -> Transition<T>,
    ) -> Result<T, ConnectionError> {
        // A panic in the transition leaves the state `Broken`.
        let state = mem::replace(&mut self.state, ConnectionState::Broken);
        let (state, outcome) = transition(state, self);
        self.state = state;
        outcome
    }
}
