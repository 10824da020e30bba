//! The per-branch lock that serializes writers across processes and cluster nodes.
//!
//! A writer may release the lock early, when its entry is written but not yet durable, so that the
//! next writer shares its fsync. Until the entry is visible, it then shares the branch's pending
//! lock, which shows that the entry has not been abandoned. Waiting writers stand in the
//! [write queue](crate::commit::write_queue).

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::BranchId;
use maniac_log::{LockFile, LogError};

use crate::commit::appender::Appender;
use crate::commit::holders::{HolderRecord, LockHolder, recorded_holders};
use crate::commit::id::PendingCommit;
use crate::commit::lease_wait::{LeaseAttempt, LeaseWait};
use crate::commit::write_queue::{QueueTicket, Refusals, has_waiters};
use crate::error::StoreError;
use crate::lock::{pending, writer};
use crate::snapshot::Snapshot;
use crate::store::{Cluster, Lease, Store};

/// The number of commits to batch into one replication round. Further writers prepare theirs while
/// that round is in flight.
pub const WRITERS_PER_ROUND: usize = 8;

/// The write lock of a branch, which one connection across all processes can hold at a time.
pub struct WriteLock {
    store: Arc<Store>,
    branch: BranchId,
    file: Arc<LockFile>,
    held: Cell<bool>,
    /// True from an acquisition until `release`, even after an early release.
    is_in_transaction: bool,

    /// True while the pending lock is shared, after an early release.
    pending: Cell<bool>,
    /// The snapshot that includes the last commit, taken at the early release.
    handover_snapshot: Cell<Option<Snapshot>>,
    /// The last commit, if the cluster has acknowledged it before committing it.
    unconfirmed: Cell<Option<PendingCommit>>,
    ticket: Arc<QueueTicket>,
    /// The failed attempts that preceded the last acquisition.
    refusals: Option<Refusals>,
    /// The cluster-wide lease.
    lease: Cell<Option<Lease>>,
    lease_wait: LeaseWait,
    /// The id of this process, which would cost a system call at each acquisition.
    process: u32,
    /// The entry in `HEAD` that names this process as the holder, for error messages.
    record: Cell<Option<HolderRecord>>,
}

impl WriteLock {
    pub(crate) fn new(store: &Arc<Store>, branch: BranchId) -> Result<WriteLock, StoreError> {
        if !store.is_writable() {
            return Err(LogError::ReadOnly {
                path: store.path().to_owned(),
            }
            .into());
        }
        let file = Arc::new(LockFile::open(&**store.disk(), store.path())?);
        let ticket = Arc::new(QueueTicket::new(store.clone(), branch, file.clone()));
        Ok(WriteLock {
            store: store.clone(),
            branch,
            file,
            held: Cell::new(false),
            is_in_transaction: false,

            pending: Cell::new(false),
            handover_snapshot: Cell::default(),
            unconfirmed: Cell::default(),
            ticket,
            refusals: None,
            lease: Cell::default(),
            lease_wait: LeaseWait::default(),
            process: std::process::id(),
            record: Cell::default(),
        })
    }

    /// Takes the lock without waiting.
    ///
    /// # Errors
    /// `Busy` if another connection holds it or is ahead in the queue.
    pub fn acquire(&mut self) -> Result<(), StoreError> {
        if self.try_acquire()? {
            return Ok(());
        }
        let (branch, _) = self.store.epochs().branch_name_and_head(self.branch)?;
        let holder = self.holder().map(|holder| holder.to_string());
        Err(StoreError::Busy { branch, holder })
    }

    /// Takes the lock, or returns false if another connection holds it or is ahead in the queue.
    ///
    /// # Errors
    /// `Log` if the lock file cannot be used.
    pub fn try_acquire(&mut self) -> Result<bool, StoreError> {
        // Refuse a forked child, which shares its parent's file locks.
        self.store.check_process()?;
        if !self.held.get()
            && !self.ticket.must_wait()
            && self.file.try_lock(writer(self.branch))?
        {
            self.held.set(true);
            self.is_in_transaction = true;
            self.refusals = self.ticket.acquired();
            // On a node, the lock may be held only to wait for the lease, so the holder is recorded
            // once it has the lease.
            if !self.store.is_replica() {
                self.record_holder();
            }
        }
        if !self.held.get() {
            // Record the refusal for the fairness of the queue, and for the deadline of the lease.
            self.ticket.refused();
            self.lease_wait
                .refused_locally(Duration::from_nanos(self.store.disk().monotonic_ns()));
        }
        Ok(self.held.get())
    }

    /// Takes the cluster-wide lease while this lock is held. Returns false if another node keeps
    /// the lease for longer than the attempt may last. Without a cluster, returns true.
    ///
    /// # Errors
    /// The errors of [`Cluster::lease`].
    pub fn extend_to_cluster(&mut self, attempt: LeaseAttempt) -> Result<bool, StoreError> {
        let Some(cluster) = cluster_of_node(&self.store) else {
            return Ok(true);
        };
        let now = || Duration::from_nanos(self.store.disk().monotonic_ns());
        let request = |timeout, waited| cluster.lease(&self.store, self.branch, timeout, waited);
        self.lease
            .set(self.lease_wait.attempt(attempt, now, request)?);
        let has_lease = self.lease.get_mut().is_some();
        if has_lease {
            self.record_holder();
        }
        Ok(has_lease)
    }

    /// Returns the process that has kept this handle from the lock, if it is known. That of another
    /// node is known only after a second or two.
    pub fn holder(&self) -> Option<LockHolder> {
        let mut local = recorded_holders(self.store.log()).into_iter();
        if let Some(holder) = local.find(|holder| holder.branch == self.branch) {
            return Some(holder);
        }
        let cluster = cluster_of_node(&self.store)?;
        cluster.lease_holder(&self.store, self.branch)
    }

    fn record_holder(&self) {
        let record = HolderRecord::write(self.store.log(), self.branch, self.process);
        self.record.set(Some(record));
    }

    fn erase_holder(&self) {
        if let Some(record) = self.record.take() {
            record.erase(self.store.log());
        }
    }

    /// Releases the lock and wakes the next writer. A forked child leaves the file lock alone,
    /// because it shares that with its parent.
    pub fn release(&mut self) {
        self.handover_snapshot.set(None);
        if self.held.take() && self.store.check_process().is_ok() {
            self.erase_holder();
            self.lease.set(None);
            self.file.unlock(writer(self.branch));
            self.ticket.released();
        }
        if std::mem::take(&mut self.is_in_transaction) {
            self.ticket.finished();
        }
    }

    /// Releases a lock that was taken with a stale snapshot. The attempt counts as refused, so that
    /// a polling writer keeps its claim to a slot in the queue.
    pub fn release_stale(&mut self) {
        self.ticket.refused_after(self.refusals.take());
        self.release();
    }

    /// Returns true if this handle holds the lock.
    pub fn is_held(&self) -> bool {
        self.held.get()
    }

    /// Returns this connection's ticket for the lock's queue.
    pub fn ticket(&self) -> &Arc<QueueTicket> {
        &self.ticket
    }

    /// Releases the lock before the commit is durable, if another writer is waiting or expected.
    /// `prepare` receives the snapshot on which that writer will build.
    pub(crate) fn release_early(&self, base: &Snapshot, prepare: impl FnOnce(&Snapshot)) {
        let is_node = self.store.is_replica();
        // The writers of earlier in-flight commits finish first, and are likely to write again.
        let min_in_flight = if is_node { WRITERS_PER_ROUND } else { 1 };
        // `overlay_commits` counts the commits under this one that were not visible when it
        // started.
        let follows_others = base.overlay_commits() >= min_in_flight && !base.is_acknowledged();
        // A writer with a time slice keeps the lock if its fsync is faster than a change of
        // writers.
        if !self.held.get() || self.ticket.keeps_lock_to_sync() {
            return;
        }
        if !follows_others && !has_waiters(&self.store, self.branch) {
            return;
        }
        // An early release is only an optimization, so keep the lock if anything fails.
        let Ok(snapshot) = Appender::new(&self.store).snapshot_to_write(self.branch) else {
            return;
        };
        // The pending lock marks the commit as not abandoned. Nodes do not need it.
        if !is_node && self.file.share(pending(self.branch)).is_err() {
            return;
        }

        prepare(&snapshot);
        self.handover_snapshot.set(Some(snapshot));
        self.pending.set(!is_node);
        self.held.set(false);
        self.erase_holder();
        self.lease.set(None);
        self.file.unlock(writer(self.branch));

        // Give up the place in the queue, and wake the next writer.
        self.ticket.leave();
        self.ticket.released();
    }

    /// Takes the snapshot of the last commit, if the lock was released early. By the time the
    /// commit returns, others may have followed it and its version may have been pruned.
    pub fn take_handover_snapshot(&self) -> Option<Snapshot> {
        self.handover_snapshot.take()
    }

    /// Takes the last commit, if it was acknowledged before the cluster committed it.
    pub fn take_unconfirmed(&self) -> Option<PendingCommit> {
        self.unconfirmed.take()
    }

    pub(crate) fn set_unconfirmed(&self, commit: Option<PendingCommit>) {
        self.unconfirmed.set(commit);
    }

    /// Releases the pending lock after the commit has become visible or failed.
    pub(crate) fn finish_commit(&self) {
        if self.pending.take() {
            self.file.unlock(pending(self.branch));
        }
    }
}

/// Returns the cluster interface if the store is a replica.
fn cluster_of_node(store: &Store) -> Option<&dyn Cluster> {
    let cluster = store.cluster()?;
    store.is_replica().then_some(cluster)
}

impl Drop for WriteLock {
    fn drop(&mut self) {
        // The record of a forked child is its parent's, and must stay.
        if self.store.check_process().is_ok() {
            self.erase_holder();
        }
    }
}
