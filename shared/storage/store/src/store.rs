//! The state of an open store, which all connections of a process share, and the `Cluster` trait.
//!
//! `Cluster` is implemented by the Raft crate.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use maniac_base::{BranchId, StoreId, Version};
use maniac_disk::Disk;
use maniac_log::{Durability, EntryCopy, Log, LogError, TruncationCount};

use crate::commit::clock::CommitClock;
use crate::commit::holders::{LockHolder, live_holders};
use crate::commit::pending::PendingCommits;
use crate::compression_scheduler::CompressionScheduler;
use crate::corruption_marker::CorruptionMarker;
use crate::epoch_set::{EpochSet, SnapshotHolder};
use crate::error::StoreError;
use crate::idle::{self, DirectoryId};
use crate::limits::Limits;
use crate::open_state::OpenState;
use crate::replication::partial::PartialDiskOpener;
use crate::retention::Retention;
use crate::scheduler::{CheckpointScheduler, ReencryptionScheduler};
use crate::wait::wait_until;

/// The leader's permission for one node to write to a branch. Dropping it releases the lease.
pub type Lease = Box<dyn Send>;

/// A callback that receives the version of a proposed entry in the local log, and returns true if
/// the entry will take effect under that version.
pub type OnWritten<'a> = &'a mut dyn FnMut(Version) -> bool;

/// The state of an entry when [`Cluster::commit`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acknowledged {
    /// The entry is committed and visible. If it was proposed more than once, the version may be
    /// that of any attempt.
    Committed(Version),
    /// The entry has no conflict and has the requested durability, but may not be committed yet.
    Pending(Version),
}

/// The store's interface to a consensus protocol.
pub trait Cluster: Any + Send + Sync {
    /// Proposes an entry and waits until it is committed. With `Durability::Normal` it may return
    /// once a quorum has written the entry, and with `Durability::Off` once the leader has.
    ///
    /// An entry with a term has an uncommitted base, and only that term's leader may accept it.
    /// After a leader change, the call waits for the outcome of the base. `truncations` is the
    /// count when the base was read.
    ///
    /// `written` is called when the entry is in the local log, where it can still be replaced.
    ///
    /// # Errors
    /// After `InDoubt`, the entry may still be committed.
    fn commit(
        &self,
        store: &Arc<Store>,
        entry: &EntryCopy,
        truncations: TruncationCount,
        durability: Durability,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, StoreError>;

    /// Returns how long a commit waits for a quorum.
    fn timeout(&self, store: &Store) -> Duration;

    /// Excludes other nodes' writers from a branch, and waits briefly for their entries to arrive.
    /// Returns `None` if another node still holds the lease after `timeout`.
    ///
    /// Leases only reduce conflicts. Safety comes from refusing transactions with a stale base.
    ///
    /// # Errors
    /// `NoLeader` once both `timeout` and the commit timeout have passed. The time that the caller
    /// has already `waited` counts towards the latter.
    fn lease(
        &self,
        store: &Arc<Store>,
        branch: BranchId,
        timeout: Duration,
        waited: Duration,
    ) -> Result<Option<Lease>, StoreError>;

    /// Returns true if this process runs a node that believes it is the leader.
    fn leads(&self, store: &Store) -> bool;

    /// Waits until everything that any node committed at least `age` ago is visible here.
    ///
    /// # Errors
    /// Fails if the cluster does not confirm that in time.
    fn read_within(&self, store: &Arc<Store>, age: Duration) -> Result<(), StoreError>;

    /// Waits until a node [is current](crate::ClusterNode::is_current), at most for the time that
    /// an election may take. A read replica has its own bound, and does not wait.
    ///
    /// # Errors
    /// `NotCurrent` with the reason, or `Cluster` if the store was deleted or replaced.
    fn wait_until_current(&self, _: &Arc<Store>) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns true if the node runs, or if a service is expected to start it.
    fn is_node_expected(&self, _: &Store) -> bool {
        false
    }

    /// Returns the process on another node that holds the write lock of a branch, if it is known.
    fn lease_holder(&self, _: &Store, _: BranchId) -> Option<LockHolder> {
        None
    }

    /// Checks, without waiting, that a read replica is in contact with its cluster.
    ///
    /// # Errors
    /// Fails if the replica has been disconnected for too long.
    fn check_contact(&self, _: &Store) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns true if this process runs the store's node.
    fn runs_node(&self, store: &Store) -> bool {
        self.leads(store)
    }
}

/// A versioned, branching page store in one directory, which any number of processes can share.
///
/// A `Store` owns the log and the in-memory indexes derived from it. It takes snapshots and commits
/// transactions. Every other task has its own type, such as [`Refs`](crate::Refs) or
/// [`Checkpointer`](crate::Checkpointer); these borrow the store and cost nothing to create.
///
/// # Invariants
///
/// - Versions form one sequence across all branches, and `head() <= last_written()`.
/// - A transaction takes effect only if its base is still the head of its branch.
/// - Entries after `head()` can be truncated, after a disk failure or by a new cluster leader.
/// - A snapshot of a visible version stays readable after its files have been pruned.
///
/// # Lock order
///
/// A branch's write lock and the checkpoint lock are taken before the log's append lock. These file
/// locks are taken before the in-memory locks of the indexes.
///
/// # Examples
///
/// ```
/// use maniac_base::{BranchId, PageNo, PageSource};
/// use maniac_store::{Commit, Durability, OpenOptions, Payload, Store, Transaction};
///
/// let directory = tempfile::tempdir()?;
/// let options = OpenOptions { create: true, ..OpenOptions::default() };
/// let store = Store::open(&directory.path().join("shop.maniac"), options)?;
///
/// // Commit one page on the main branch.
/// let mut lock = store.write_lock(BranchId::MAIN)?;
/// lock.acquire()?;
/// let mut transaction = Transaction::new(store.appender().snapshot_to_write(BranchId::MAIN)?);
/// transaction.write(PageNo(1), &[7; 512])?;
/// let changed = &transaction.changed()?;
/// let payload = &Payload::default();
/// let commit = Commit { transaction: &transaction, lock: &lock, changed, payload };
/// store.commit(&[commit], Durability::Full, &mut |_, _| ())?;
/// lock.release();
///
/// // A new branch shares that page.
/// let dev = store.refs().create_branch("dev", "main", None)?;
/// assert_eq!(store.snapshot(dev.id, store.head())?.page(PageNo(1))?[0], 7);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Store {
    state: OpenState,
    limits: Limits,
    partial_disk: Option<PartialDiskOpener>,
    clock: CommitClock,
    pending_commits: PendingCommits,
    checkpoint_scheduler: Arc<CheckpointScheduler>,
    reencryption_scheduler: ReencryptionScheduler<Store>,
    cluster: OnceLock<Box<dyn Cluster>>,
    /// Set if the state is to be kept for a while after the store is dropped.
    idle_directory: OnceLock<DirectoryId>,
    opening_warning: parking_lot::Mutex<Option<String>>,
}

impl Drop for Store {
    fn drop(&mut self) {
        // Keep the files and indexes for a quick reopening, except in a forked child or a cluster.
        if let Some(directory) = self.idle_directory.get()
            && self.check_process().is_ok()
            && !self.is_replica()
        {
            idle::keep(*directory, &self.state);
        }
    }
}

impl Store {
    pub(crate) fn new(
        state: OpenState,
        limits: Limits,
        partial_disk: Option<PartialDiskOpener>,
        reencryption_scheduler: ReencryptionScheduler<Store>,
    ) -> Store {
        Store {
            clock: CommitClock::new(state.epochs.clone()),
            pending_commits: PendingCommits::new(state.log.clone()),
            state,
            limits,
            partial_disk,
            checkpoint_scheduler: Arc::default(),
            reencryption_scheduler,
            cluster: OnceLock::new(),
            idle_directory: OnceLock::new(),
            opening_warning: parking_lot::Mutex::default(),
        }
    }

    pub(crate) fn set_opening_warning(&self, warning: String) {
        *self.opening_warning.lock() = Some(warning);
    }

    /// Returns, to the first caller, the warning that this store is a copy which lacks commits.
    pub fn take_opening_warning(&self) -> Option<String> {
        self.opening_warning.lock().take()
    }

    pub(crate) fn stay_idle_in(&self, directory: DirectoryId) {
        self.idle_directory.get_or_init(|| directory);
    }

    /// Returns the directory for this store's unnamed temporary files.
    pub fn spill_directory(&self) -> PathBuf {
        if self.is_writable() {
            self.path().to_owned()
        } else {
            std::env::temp_dir()
        }
    }

    /// Returns the cache that a higher layer keeps for this store. It lives as long as the store's
    /// indexes, which may be longer than this instance.
    ///
    /// # Panics
    /// If an earlier call has asked for another type.
    pub fn attachment<T: Any + Default + Send + Sync>(&self) -> &T {
        let attachment = self.state.attachment.get_or_init(|| Box::new(T::default()));
        attachment
            .downcast_ref()
            .expect("a store has one type of attachment")
    }

    /// Estimates the bytes of the history that the commits of dropped branches take. Copies of
    /// their pages in older checkpoints are not included.
    ///
    /// The first call reads the heads of the log's entries from the time of those branches.
    ///
    /// # Errors
    /// `Log` if the log or a manifest cannot be read.
    pub fn dropped_branch_bytes(&self) -> Result<u64, StoreError> {
        self.state.branch_usage.dropped_bytes(self.epochs())
    }

    pub(crate) fn compression_scheduler(&self) -> &Arc<CompressionScheduler> {
        &self.state.compression
    }

    pub(crate) fn partial_disk(&self) -> Option<PartialDiskOpener> {
        self.partial_disk
    }

    /// Returns the resolved path of the store's directory.
    pub fn path(&self) -> &Path {
        self.state.log.path()
    }

    /// Returns the underlying log, for replication code that reads or writes raw entries.
    pub fn log(&self) -> &Arc<Log> {
        &self.state.log
    }

    /// Returns false if the directory has been deleted, moved or replaced since it was opened.
    pub fn is_in_place(&self) -> bool {
        self.state.log.is_in_place()
    }

    /// Returns the id that the store shares with its replicas.
    pub fn id(&self) -> StoreId {
        self.state.log.id()
    }

    /// Returns false if the store was opened read-only.
    pub fn is_writable(&self) -> bool {
        self.state.log.is_writable()
    }

    /// Returns the creation time of the log, in milliseconds since the Unix epoch.
    pub fn created_ms(&self) -> i64 {
        self.state.log.created_ms()
    }

    /// Returns the time of the store's clock, in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> i64 {
        self.state.log.disk().now_ms()
    }

    /// Returns the newest version that is visible to readers. It costs one atomic load.
    pub fn head(&self) -> Version {
        self.state.log.visible()
    }

    /// Returns the newest visible version of a branch.
    ///
    /// # Errors
    /// `NoSuchBranch` or `BranchDropped` for an unknown branch.
    pub fn branch_head(&self, branch: BranchId) -> Result<Version, StoreError> {
        self.state.epochs.refresh()?;
        let epoch = self.state.epochs.current();
        let index = epoch.index.read();
        let state = self.state.epochs.known_branch(&index, branch)?;
        Ok(state.head())
    }

    /// Returns the time of the newest indexed entry, in milliseconds since the Unix epoch.
    pub fn last_time_ms(&self) -> i64 {
        self.state.epochs.last_time_ms()
    }

    /// Returns the time of a version since the newest checkpoint, in milliseconds since the Unix
    /// epoch. It reads no file.
    pub fn recent_commit_time(&self, version: Version) -> Option<i64> {
        let epoch = self.state.epochs.current();
        let index = epoch.index.read();
        // The index starts after its checkpoint's version, so it has no entry for that.
        if version == index.start() {
            index.checkpoint_ms()
        } else {
            index.entry(version).map(|entry| entry.time_ms)
        }
    }

    /// Returns how often written entries were truncated, after a disk failure or a leader change.
    pub fn truncations(&self) -> TruncationCount {
        self.state.log.truncations()
    }

    /// Returns true if a version that was written at the count `truncations` has been truncated.
    pub fn is_lost(&self, version: Version, truncations: TruncationCount) -> bool {
        self.state.log.head().is_lost(version, truncations)
    }

    /// Returns the error for a transaction whose base `version` was truncated.
    pub fn lost(&self, version: Version) -> LogError {
        let path = self.path().to_owned();
        // In a cluster, a new leader has replaced the entry. Otherwise an fsync has failed.
        if self.state.log.is_replica() {
            LogError::Replaced { path, version }
        } else {
            LogError::Lost { path, version }
        }
    }

    /// Returns the page size in bytes, or 0 before the first transaction.
    pub fn page_size(&self) -> u32 {
        self.state.epochs.borrow_current().index.read().page_size()
    }

    /// Returns true if the store is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.state.log.keys().is_some()
    }

    /// Checks that the caller is the process that opened the store.
    ///
    /// # Errors
    /// `Log` in a forked child of the process that opened the store.
    pub fn check_process(&self) -> Result<(), StoreError> {
        Ok(self.state.log.check_process()?)
    }

    /// Waits until the head is newer than `after` or the timeout expires, and returns the head.
    ///
    /// # Errors
    /// `Log` in a forked child of the process that opened the store.
    pub fn wait(&self, after: Version, timeout: Option<Duration>) -> Result<Version, StoreError> {
        self.wait_until(timeout, || self.head() > after)?;
        Ok(self.head())
    }

    /// Waits until `done` returns true, and returns false on a timeout. `done` is called again
    /// whenever any process changes the store or calls [`Store::interrupt`].
    ///
    /// # Errors
    /// `Log` in a forked child of the process that opened the store.
    pub fn wait_until(
        &self,
        timeout: Option<Duration>,
        done: impl Fn() -> bool,
    ) -> Result<bool, StoreError> {
        wait_until(&self.state.log, timeout, done)
    }

    /// Returns true if a thread of any process sleeps in [`Store::wait_until`] at this moment. On a
    /// system without futexes, it always returns false.
    pub fn has_waiter(&self) -> bool {
        self.state.log.head().has_waiter()
    }

    /// Wakes the waiters of all processes, so that they check their conditions again.
    pub fn interrupt(&self) {
        self.state.log.head().notify();
    }

    /// Returns the cluster through which this process commits while the store is a replica. The
    /// first call sets it.
    pub fn cluster_or_init(&self, cluster: impl FnOnce() -> Box<dyn Cluster>) -> &dyn Cluster {
        &**self.cluster.get_or_init(cluster)
    }

    /// Returns true if the store is a node or a read replica of a cluster.
    pub fn is_replica(&self) -> bool {
        self.state.log.is_replica()
    }

    /// Returns the record of corruption in a node's files.
    pub fn corruption_marker(&self) -> CorruptionMarker<'_> {
        CorruptionMarker(&self.state.log)
    }

    /// Returns the file system and clock that the store uses.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        self.state.log.disk()
    }

    /// Returns the newest version in the log, which may not be durable or visible yet.
    pub fn last_written(&self) -> Version {
        self.state.log.head().written()
    }

    /// Indexes the entries that other processes have committed, and returns the head.
    ///
    /// # Errors
    /// `Log` if an entry cannot be read or is corrupt.
    pub fn refresh(&self) -> Result<Version, StoreError> {
        self.state.epochs.refresh()
    }

    /// Returns the processes on this machine that hold write locks, ordered by branch. If more than
    /// 32 branches are locked, some are missing.
    ///
    /// # Errors
    /// `Log` if the lock file cannot be queried.
    pub fn lock_holders(&self) -> Result<Vec<LockHolder>, StoreError> {
        live_holders(&self.state.log)
    }

    /// Registers a cache of snapshots, which is asked to release them after each checkpoint.
    pub fn register_snapshot_holder(&self, holder: Weak<dyn SnapshotHolder>) {
        self.state.epochs.register_holder(holder);
    }

    /// Returns how much history the store keeps.
    ///
    /// # Errors
    /// As for [`Store::refresh`].
    pub fn retention(&self) -> Result<Retention, StoreError> {
        self.state.epochs.retention()
    }

    pub(crate) fn epochs(&self) -> &EpochSet {
        &self.state.epochs
    }

    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    pub(crate) fn clock(&self) -> &CommitClock {
        &self.clock
    }

    pub(crate) fn pending_commits(&self) -> &PendingCommits {
        &self.pending_commits
    }

    pub(crate) fn checkpoint_scheduler(&self) -> &Arc<CheckpointScheduler> {
        &self.checkpoint_scheduler
    }

    pub(crate) fn reencryption_scheduler(&self) -> &ReencryptionScheduler<Store> {
        &self.reencryption_scheduler
    }

    pub(crate) fn cluster(&self) -> Option<&dyn Cluster> {
        self.cluster.get().map(|cluster| &**cluster)
    }
}
