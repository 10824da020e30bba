//! Chooses the snapshot that a connection reads: the head of its branch, or the fixed version at
//! which it was opened.
//!
//! On a node, the [`ReadLevel`](crate::ReadLevel) says how far behind a read may be. A change of
//! leader can still truncate a [`PendingCommit`] from the log.

use std::mem;
use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_store::{PendingCommit, Snapshot, Store, TruncationCount, WriteLock};

use crate::error::ConnectionError;
use crate::freshness::{Freshness, LockPurpose};
use crate::snapshot_cache::SnapshotCache;

/// A connection's branch, with the snapshots that it has last used.
pub(crate) struct View {
    store: Arc<Store>,
    branch: BranchId,
    /// The version of a connection that was opened at a point in time.
    fixed: Option<Version>,
    cache: Arc<SnapshotCache>,
    /// The version of the connection's last commit.
    last_commit: Option<Version>,
    /// True after a failed read. The next transaction reopens the store's files, which a rebuild
    /// may have repaired.
    has_read_failed: bool,
    /// The log's truncation count at the last read.
    truncations: TruncationCount,
    pub freshness: Freshness,
}

impl View {
    pub(crate) fn new(store: Arc<Store>, branch: BranchId, fixed: Option<Version>) -> View {
        let cache = Arc::<SnapshotCache>::default();
        // A fixed version must stay readable after it has been pruned, so the store must not
        // release its snapshot.
        if fixed.is_none() {
            store.register_snapshot_holder(Arc::<SnapshotCache>::downgrade(&cache));
        }
        View {
            truncations: store.truncations(),
            store,
            branch,
            fixed,
            cache,
            last_commit: None,
            has_read_failed: false,
            freshness: Freshness::default(),
        }
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    pub(crate) fn branch(&self) -> BranchId {
        self.branch
    }

    /// Returns the snapshot for a read that starts now.
    pub(crate) fn newest(&mut self) -> Result<Snapshot, ConnectionError> {
        if mem::take(&mut self.has_read_failed) {
            *self.cache.recent.lock() = None;
            self.store.replication_target().reload_checkpoints()?;
        }
        let head = self.store.head();
        // Reuse the snapshot if nothing has been committed and no checkpoint has replaced its
        // files.
        if let Some((made_at, snapshot)) = &*self.cache.recent.lock()
            && ((*made_at == head && snapshot.is_in_current_epoch()) || self.fixed.is_some())
        {
            return Ok(snapshot.clone());
        }
        let (head, snapshot) = match self.fixed {
            Some(at) => (head, self.store.snapshot(self.branch, at)?),
            None => self.store.newest_snapshot(self.branch)?,
        };
        *self.cache.recent.lock() = Some((head, snapshot.clone()));
        Ok(snapshot)
    }

    /// Waits until this node satisfies the read level.
    pub(crate) fn catch_up(&mut self) -> Result<(), ConnectionError> {
        if self.fixed.is_none() {
            self.freshness.catch_up(&self.store)?;
        }
        Ok(())
    }

    /// Like `catch_up`, before a transaction. See `Freshness::before_snapshot`.
    pub(crate) fn catch_up_for(
        &mut self,
        purpose: &dyn Fn() -> LockPurpose,
        is_woken: bool,
    ) -> Result<(), ConnectionError> {
        if self.fixed.is_none() {
            self.freshness
                .before_snapshot(&self.store, purpose, is_woken)?;
        }
        Ok(())
    }

    /// Returns the snapshot for a new read transaction, including commits that a crashed writer
    /// logged but did not publish.
    pub(crate) fn pin(&mut self) -> Result<Snapshot, ConnectionError> {
        // This fails on a copy of a node that may lack some acknowledged commits.
        self.store.cluster_node().check_confirmed()?;
        if self.fixed.is_none() {
            self.store.appender().publish_abandoned(self.branch)?;
            let pending = if self.store.is_replica() {
                self.cache.pending.lock().take()
            } else {
                None
            };
            // A reader must see the commits that were acknowledged early. It needs no wait for
            // their quorum if the newest one is this connection's own.
            if let Some(newest) = self.store.cluster_node().pending_version(self.branch)? {
                let is_newest = |snapshot: &Snapshot| {
                    snapshot.truncations() == Some(self.store.truncations())
                        && snapshot.version() == newest
                };
                if let Some(snapshot) = pending.filter(is_newest) {
                    return Ok(self.cache.pending.lock().insert(snapshot).clone());
                }
                self.store.cluster_node().wait_for_pending()?;
            }
        }
        self.newest()
    }

    /// Fails if the branch follows a plain file. A capture begins with a commit, so the setting is
    /// not read again while this connection has made the newest one.
    pub(crate) fn check_not_followed(&self) -> Result<(), ConnectionError> {
        // Only the main branch of a standalone store can follow a file.
        if self.branch != BranchId::MAIN
            || self.last_commit == Some(self.store.head())
            || self.store.is_replica()
        {
            return Ok(());
        }
        match self.store.followed_file().path()? {
            Some(file) => Err(ConnectionError::Followed { file }),
            None => Ok(()),
        }
    }

    /// Records that a page could not be read.
    pub(crate) fn note_failure(&mut self, error: &ConnectionError) {
        self.store.corruption_marker().record(error.kind(), error);
        self.has_read_failed = true;
    }

    /// Returns and caches the snapshot of a version that this connection has just committed.
    pub(crate) fn committed(
        &mut self,
        version: Version,
        lock: &WriteLock,
    ) -> Result<Snapshot, ConnectionError> {
        *self.cache.recent.lock() = None;
        self.last_commit = Some(version);
        // The lock has a "handover" snapshot of the commit if it passed early to the next writer.
        let snapshot = match (
            self.store.local_snapshot(self.branch, version),
            lock.take_handover_snapshot(),
        ) {
            // This happens if other writers have advanced the branch and the store retains no
            // history.
            (Err(_), Some(snapshot)) => return Ok(snapshot),
            (snapshot, _) => snapshot?,
        };
        *self.cache.recent.lock() = Some((version, snapshot.clone()));
        Ok(snapshot)
    }

    /// Like `committed`, for a version that the cluster may not have committed yet.
    pub(crate) fn acknowledged_early(
        &mut self,
        version: Version,
        pending: PendingCommit,
        lock: &WriteLock,
    ) -> Result<Snapshot, ConnectionError> {
        // If the version is not visible yet, use a snapshot that includes unpublished commits.
        let snapshot = if self.store.head() >= version {
            self.committed(version, lock)
        } else if let Some(snapshot) = lock.take_handover_snapshot() {
            // The lock was released early, and has kept the snapshot of this commit.
            Ok(snapshot)
        } else {
            self.store
                .appender()
                .snapshot_to_write(self.branch)
                .map_err(ConnectionError::from)
        };
        // This check comes last, because another entry may reuse the version number at any time.
        if self.store.is_lost(version, pending.truncations) {
            return Err(pending
                .id
                .in_doubt("another node leads the cluster now")
                .into());
        }
        // The commit is in the log, so an error from here on leaves its outcome unknown.
        let snapshot = snapshot.map_err(|error| pending.id.in_doubt(&error.to_string()))?;
        // Mark the snapshot, so that this connection does not wait for its own commit to be
        // published.
        snapshot.acknowledge();
        Ok(self.cache.pending.lock().insert(snapshot).clone())
    }

    /// Returns true if the log was truncated since the last call. The host must then discard its
    /// page cache, because truncated version numbers are reused.
    pub(crate) fn was_truncated(&mut self) -> bool {
        let truncations = self.store.truncations();
        let previous = mem::replace(&mut self.truncations, truncations);
        let was_truncated = truncations != previous;
        if was_truncated {
            *self.cache.recent.lock() = None;
        }
        was_truncated
    }
}
