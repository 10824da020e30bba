//! Appends entries after checking them under the append lock, and publishes them.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Version};
use maniac_log::{
    BusyHandler, Durability, EntryKind, LockName, Log, LogError, Proposal, TruncationCount,
};

use crate::checkpoint::checkpointer::Checkpointer;
use crate::cluster_node::ClusterNode;
use crate::commit::cluster_appender::ClusterAppender;
use crate::commit::request::{AppendRequest, Appended, BuildEntry, ControlEntry};
use crate::conflict;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::index::Index;
use crate::lock::{pending, writer};
use crate::snapshot::Snapshot;
use crate::snapshot::overlay::TailOverlay;
use crate::store::Store;
use crate::tail_cache::TailEntry;
use crate::tail_reader::{TailReader, TailSummary, Visited};

/// Checks entries for conflicts, appends them to the log and makes them visible.
///
/// On a cluster node, entries go through the leader instead.
pub struct Appender<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> Appender<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        Appender {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Appends and publishes entries atomically. `appended` receives the first version as soon as
    /// they are written.
    pub(crate) fn append(
        &self,
        durability: Durability,
        requests: Vec<AppendRequest<'_>>,
        busy_handler: BusyHandler<'_>,
        appended: &mut dyn FnMut(Version, TruncationCount),
    ) -> Result<Appended, StoreError> {
        if self.log.is_replica() {
            return ClusterAppender::new(self.store).append(durability, requests, appended);
        }
        let written = self
            .log
            .append_with_busy_handler(durability, busy_handler, || self.propose(requests));
        let written = match written {
            Ok(written) => written,
            Err(error) => {
                // If the disk is full, start a checkpoint, whose pruning may free space.
                Checkpointer::new(self.store).schedule_after(&error);
                return Err(error);
            }
        };
        let first = written.start.version.next();
        appended(first, written.truncations);
        self.log.publish(durability, &written)?;
        self.epochs.refresh()?;
        Checkpointer::new(self.store).schedule_if_due();
        // Resume a key rotation that another process has left unfinished.
        self.store
            .reencryption_scheduler()
            .spawn_if_due(self.log, self.store);
        Ok(Appended {
            first,
            pending: None,
        })
    }

    /// Checks the requests against the index and the tail, and builds their entries. Runs under the
    /// append lock.
    fn propose<'e>(&self, requests: Vec<AppendRequest<'e>>) -> Result<Proposal<'e>, StoreError> {
        // A request has a truncation count only if it was built on the tail. Refuse it if that base
        // has been truncated since.
        for (version, truncations) in requests.iter().filter_map(|request| request.truncations) {
            if self.log.head().is_lost(version, truncations) {
                return Err(LogError::Lost {
                    path: self.log.path().to_owned(),
                    version,
                }
                .into());
            }
        }

        let has_tail = self.epochs.refresh()? < self.log.head().written();
        let mut tail = if has_tail {
            TailReader::new(self.epochs).summary()?
        } else {
            TailSummary::default()
        };
        // Control entries are checked against the index only, so publish a tail that affects them.
        let depends_on_tail =
            |request: &AppendRequest<'_>| request.is_control && tail.head(request.branch).is_some();
        // `changes_branches` also covers tags, settings and fast-forwards, which the index must
        // know before any further entry can be checked.
        if tail.changes_branches || requests.iter().any(depends_on_tail) {
            self.publish_up_to(self.log.head().written(), self.log.truncations())?;
            tail = TailSummary::default();
        }

        // The new time must not precede that of the newest entry, whether that is visible or not.
        let last_ms = tail.time_ms.unwrap_or_else(|| self.store.last_time_ms());
        let time_ms = ClusterNode::new(self.store).commit_time(last_ms);
        let epoch = self.epochs.current();
        let index = epoch.index.read();
        let mut entries = Vec::with_capacity(requests.len());
        for request in requests {
            let new_entry = (request.build)(&index, &tail)?;
            entries.push((new_entry, request.prepared));
        }
        Ok(Proposal { entries, time_ms })
    }

    /// Publishes the commits of a writer that died between writing and publishing them. Otherwise
    /// the next transaction on the branch would start without them and fail as stale.
    ///
    /// # Errors
    /// `Log` if the entries cannot be read or synced.
    pub fn publish_abandoned(&self, branch: BranchId) -> Result<(), StoreError> {
        // Read the tail before the locks. A live writer holds the write lock or the pending lock
        // until its entry is visible, so an entry is abandoned if both are then free.
        let head = self.log.head();
        let has_nothing_to_publish = head.written() == head.visible() || self.log.is_replica();
        if has_nothing_to_publish || !TailReader::new(self.epochs).touches(branch)? {
            return Ok(());
        }
        let is_abandoned = |locks: &maniac_log::LockFile| {
            let is_locked = |name: LockName| locks.is_held_elsewhere(name);
            Ok::<_, StoreError>(!is_locked(writer(branch))? && !is_locked(pending(branch))?)
        };
        // Readers do not wait for the append lock. The next reader tries again.
        self.log.try_with_append_lock(is_abandoned, || {
            // Check again under the append lock: another process may have published the entry
            // meanwhile.
            if TailReader::new(self.epochs).touches(branch)? {
                self.publish_up_to(head.written(), head.truncations())
            } else {
                Ok(())
            }
        })?;
        Ok(())
    }

    /// Like `publish_within`, without a time limit of its own.
    fn publish_up_to(
        &self,
        version: Version,
        truncations: TruncationCount,
    ) -> Result<(), StoreError> {
        self.publish_within(Duration::MAX, version, truncations)
    }

    /// Makes all entries up to `version` durable and visible, so that a writer that has read them
    /// still sees them after a rollback. In a cluster, waits at most `timeout` for a quorum.
    ///
    /// # Errors
    /// `Log` if the version was truncated or cannot be synced, and `Cluster` on a timeout.
    pub fn publish_within(
        &self,
        timeout: Duration,
        version: Version,
        truncations: TruncationCount,
    ) -> Result<(), StoreError> {
        if self.log.is_replica() {
            ClusterNode::new(self.store).wait_for_quorum(timeout, version, truncations)?;
        }
        self.log.publish_up_to(version, truncations)?;
        self.epochs.refresh()?;
        Ok(())
    }

    /// Returns the branch's newest written version if it is not `base`, in which case a transaction
    /// on `base` would conflict. The caller must hold the write lock.
    ///
    /// # Errors
    /// `NoSuchBranch` or `BranchDropped` for an unknown branch.
    pub fn conflicting_head(&self, base: &Snapshot) -> Result<Option<Version>, StoreError> {
        let head = self.written_head(base.branch())?;
        Ok((!conflict::takes_effect(base.version(), head)).then_some(head))
    }

    /// Returns the branch's newest written version. The caller must hold the write lock.
    fn written_head(&self, branch: BranchId) -> Result<Version, StoreError> {
        // Read the tail first: an entry that leaves it meanwhile is then found in the index.
        let has_tail = self.log.head().written() > self.log.head().visible();
        let tail = if has_tail {
            self.epochs.refresh()?;
            Some(TailReader::new(self.epochs).summary()?)
        } else {
            None
        };
        let visible = self.store.branch_head(branch)?;
        match tail.and_then(|tail| tail.head(branch)) {
            Some(written) => Ok(written.version),
            None => Ok(visible),
        }
    }

    /// Returns the snapshot for the next transaction on a branch, including commits that are
    /// written but not visible yet. The caller must hold the write lock.
    ///
    /// # Errors
    /// `NoSuchBranch` or `BranchDropped` for an unknown branch.
    pub fn snapshot_to_write(&self, branch: BranchId) -> Result<Snapshot, StoreError> {
        // If the version is pruned during the call, try again from the newer checkpoint.
        self.epochs
            .retry_if_pruned(|| self.snapshot_with_tail(branch))
    }

    /// Returns the visible snapshot of a branch, with an *overlay* of its commits in the tail.
    fn snapshot_with_tail(&self, branch: BranchId) -> Result<Snapshot, StoreError> {
        // Read the count first, so that any truncation of the entries below is detected.
        let truncations = self.log.truncations();
        let visible = self.epochs.refresh()?;
        if self.log.head().written() == visible {
            return Snapshot::at_version(self.store, branch, visible);
        }

        let Visited {
            collected:
                BranchTail {
                    entries,
                    changes_branches,
                },
            epoch,
            end: base,
        } = TailReader::new(self.epochs).visit(|tail: &mut BranchTail, item| {
            tail.changes_branches |= item.changes_branches;
            if item.commits && item.entry.header.branch == branch {
                tail.entries.push(item.entry.clone());
            }
            Ok(if tail.changes_branches {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
        if changes_branches {
            // An overlay holds only commits, so publish the tail and read it through the index.
            self.publish_up_to(self.log.head().written(), truncations)?;
            let (_, snapshot) = Snapshot::newest(self.store, branch)?;
            return Ok(snapshot);
        }

        // Fail if the branch does not exist or has been dropped.
        self.epochs.known_branch(&epoch.index.read(), branch)?;
        let snapshot = Snapshot::from_epoch(self.store, &epoch, branch, base)?;
        let Some(newest) = entries.last().map(|entry| entry.header) else {
            return Ok(snapshot);
        };
        let overlay = TailOverlay {
            epoch,
            entries,
            truncations,
            // This is set only if a cluster reports the newest entry as committed ahead of time.
            is_acknowledged: false.into(),
        };
        Ok(snapshot.with(newest.version, newest.page_count, newest.page_size, overlay))
    }

    /// Appends a control entry. In a cluster, a branch change is built again if it loses a
    /// conflict with another node's entry.
    /// `build` makes the entry from the latest index and tail, or refuses the change.
    pub(crate) fn append_control(
        &self,
        branch: BranchId,
        build: impl Fn(&Index, &TailSummary) -> Result<ControlEntry, StoreError>,
    ) -> Result<Version, StoreError> {
        let may_lose = Cell::new(false);
        loop {
            let build: BuildEntry<'_> = Box::new(|index, tail| {
                let entry = build(index, tail)?;
                let branch_changes = [
                    EntryKind::BranchCreated,
                    EntryKind::BranchDropped,
                    EntryKind::BranchRenamed,
                ];
                may_lose.set(self.log.is_replica() && branch_changes.contains(&entry.kind));
                Ok(entry.into_new_entry())
            });
            let request = AppendRequest {
                branch,
                is_control: true,
                truncations: None,
                prepared: None,
                build,
            };
            // There is no busy handler, and no write lock to pass on when the entry is written.
            let version = self
                .append(Durability::Full, vec![request], &|| false, &mut |_, _| ())?
                .first;
            if !may_lose.get() || ClusterNode::new(self.store).took_effect(version)? {
                return Ok(version);
            }
        }
    }
}

/// The entries of the tail that affect one branch.
#[derive(Default)]
struct BranchTail {
    entries: Vec<Arc<TailEntry>>,
    changes_branches: bool,
}
