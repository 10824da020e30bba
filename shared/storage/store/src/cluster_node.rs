//! The state of a store as a cluster node: its role, and the outcome of proposed commits.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Term, Version};
use maniac_log::{EntryCopy, Log, LogError, TransactionNote, TruncationCount};

use crate::commit::id::CommitId;
use crate::commit::write_queue::has_waiters;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::lock::{Task, TaskLock};
use crate::store::{Cluster, Store};
use crate::tail_reader::{TailItem, TailReader, Visited};

/// The state of the base version of a transaction that was built on an uncommitted entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BaseState {
    /// The base may or may not be committed later.
    InDoubt,
    /// The base is committed, so every future leader has it.
    Committed,
    /// The base was truncated from this node's log.
    Lost,
}

/// The newest version of a branch at each stage of the commit pipeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stages {
    /// The name of the branch.
    pub branch: String,
    /// The newest version in the local log.
    pub written: Version,
    /// The newest version that is synced to the local disk.
    pub durable: Version,
    /// The newest visible version: in a cluster, committed by a quorum and applied here.
    pub committed: Version,
    /// The version in the newest checkpoint, or `None` if no checkpoint has the branch.
    pub checkpointed: Option<Version>,
}

/// Reports the role of a store in its cluster and the progress of its commits.
pub struct ClusterNode<'a> {
    store: &'a Store,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> ClusterNode<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        ClusterNode {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Takes the lock of the process that runs the node. Returns `None` if it is already held.
    ///
    /// # Errors
    /// `Log` if the lock file cannot be used.
    pub fn try_lock(&self) -> Result<Option<TaskLock>, StoreError> {
        Ok(TaskLock::take(
            &**self.log.disk(),
            self.log.path(),
            Task::Node,
        )?)
    }

    /// Returns true if this process runs the leader of the cluster.
    pub fn is_leader(&self) -> bool {
        self.store
            .cluster()
            .is_some_and(|cluster| cluster.leads(self.store))
    }

    /// Returns true if this process runs the node.
    pub fn runs_here(&self) -> bool {
        self.store
            .cluster()
            .is_some_and(|cluster| cluster.runs_node(self.store))
    }

    /// Returns true if local writers are queued for the write lock of a branch.
    pub fn has_waiting_writers(&self, branch: BranchId) -> bool {
        has_waiters(self.store, branch)
    }

    /// Checks, without waiting, that a read replica is still in contact with its cluster.
    ///
    /// # Errors
    /// The error of [`Cluster::check_contact`].
    pub fn check_contact(&self) -> Result<(), StoreError> {
        match self.store.cluster() {
            Some(cluster) => cluster.check_contact(self.store),
            None => Ok(()),
        }
    }

    /// Returns true if the store is standalone, or if its node runs and has applied a version that
    /// a leader with a quorum confirmed a few seconds ago at most. It sends no request.
    pub fn is_current(&self) -> bool {
        !self.log.is_replica() || self.log.head().is_current()
    }

    /// Waits until the node [is current](ClusterNode::is_current). This works in a process that
    /// cannot reach the node, but the error has no reason.
    ///
    /// # Errors
    /// `Cluster` after the timeout.
    pub fn check_current(&self, timeout: Duration) -> Result<(), StoreError> {
        if self.store.wait_until(Some(timeout), || self.is_current())? {
            return Ok(());
        }
        Err(StoreError::Cluster {
            reason: format!(
                "{} may be behind its cluster, because its node does not run or has not caught up with a leader: \
                 see `maniac status`",
                self.log.path().display()
            ),
        })
    }

    /// Returns true if the store's node runs, or if a service is expected to start it.
    pub fn is_expected(&self) -> bool {
        self.store
            .cluster()
            .is_some_and(|cluster| cluster.is_node_expected(self.store))
    }

    /// Checks that the head is known to include all acknowledged commits.
    ///
    /// # Errors
    /// `Unconfirmed` if this is a copy of a node that may hide some of them.
    pub fn check_confirmed(&self) -> Result<(), StoreError> {
        if self.log.head().is_unconfirmed() {
            Err(StoreError::Unconfirmed {
                path: self.log.path().to_owned(),
                version: self.store.head(),
            })
        } else {
            Ok(())
        }
    }

    /// Returns the state of a proposal's base. `truncations` is the count when the base was read.
    pub fn base_state(&self, proposed: &EntryCopy, truncations: TruncationCount) -> BaseState {
        let base = proposed.header().base;
        // Read the head first: another entry can become visible under a truncated version.
        let is_visible = self.store.head() >= base;
        if self.store.is_lost(base, truncations) {
            BaseState::Lost
        } else if is_visible {
            BaseState::Committed
        } else {
            BaseState::InDoubt
        }
    }

    /// Returns the newest commit of a branch that is acknowledged here but not visible yet.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn pending_version(&self, branch: BranchId) -> Result<Option<Version>, StoreError> {
        let Some(pending) = self.store.pending_commits().newest() else {
            return Ok(None);
        };
        self.epochs.refresh()?;
        let visited =
            TailReader::new(self.epochs).visit(|newest: &mut Option<Version>, tail| {
                let header = &tail.entry.header;
                if tail.commits && header.branch == branch {
                    *newest = Some(header.version);
                }
                Ok(if header.version >= pending {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                })
            })?;
        Ok(visited.collected)
    }

    /// Waits until a written version is committed, at most for `busy_timeout` or the commit
    /// timeout, whichever is shorter.
    pub(crate) fn wait_for_quorum(
        &self,
        busy_timeout: Duration,
        version: Version,
        truncations: TruncationCount,
    ) -> Result<(), StoreError> {
        let timeout = self.cluster()?.timeout(self.store).min(busy_timeout);
        let has_outcome =
            || self.store.head() >= version || self.store.is_lost(version, truncations);
        let is_decided = self.store.wait_until(Some(timeout), has_outcome)?;
        if self.store.is_lost(version, truncations) {
            return Err(self.store.lost(version).into());
        }
        if !is_decided {
            let reason = format!(
                "no majority of the nodes has version {version} yet, which this connection has read"
            );
            return Err(StoreError::Cluster { reason });
        }
        Ok(())
    }

    /// Returns the Raft term of a visible version, or `None` if it is not in the current epoch.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn term_of(&self, version: Version) -> Result<Option<Term>, StoreError> {
        Ok(self
            .epochs
            .current()
            .header(version)?
            .map(|header| header.term))
    }

    /// Returns the version of a proposed transaction, or `None` if it has not taken effect here.
    ///
    /// # Errors
    /// `HistoryPruned` if the log after its base is gone, and `BranchDropped` if its branch is.
    pub fn committed_as(&self, id: CommitId) -> Result<Option<Version>, StoreError> {
        let CommitId {
            branch,
            base,
            identity,
        } = id;
        self.epochs.refresh()?;
        let current = self.epochs.current();
        // Skip the epochs in which the branch was idle, because they may have been pruned.
        let mut from = {
            let index = current.index.read();
            // If the branch had a commit after the base by the checkpoint, search from the base.
            let has_moved_on = self
                .epochs
                .known_branch(&index, branch)?
                .checkpoint_head()
                .is_some_and(|visible| visible > base);
            if has_moved_on {
                base
            } else {
                base.max(index.start())
            }
        };
        loop {
            let epoch = self.epochs.containing(&current, from)?;
            let index = epoch.index.read();
            // The branch may have been created after this epoch, from a version in it.
            // Only the branch's first commit after the base can have been built on that base, so
            // the proposal took effect exactly if that commit has its random identity.
            if let Some(next) = index
                .branch_or_dropped(branch)
                .and_then(|state| state.commit_after(base))
            {
                let position = index.entry(next).expect("the index has its commits");
                let entry = epoch
                    .log_reader
                    .segment(position.segment)
                    .entry(position.offset)?;
                let note = entry
                    .note()
                    .map_err(|defect| defect.at(self.log.path(), position.offset))?;
                let is_proposed_commit = TransactionNote::decode(&note)
                    .is_some_and(|note| note.identity == Some(identity));
                return Ok(is_proposed_commit.then_some(next));
            }
            // The search has reached the head, and the branch has no commit after the base.
            if Arc::ptr_eq(&epoch, &current) {
                return Ok(None);
            }
            from = index.last();
        }
    }

    /// Returns true if a visible entry took effect, and false if it lost a conflict.
    ///
    /// # Errors
    /// `HistoryPruned` if the entry is no longer stored.
    pub fn took_effect(&self, version: Version) -> Result<bool, StoreError> {
        self.epochs.refresh()?;
        // `containing` returns the epoch of the entry that follows the given version.
        let epoch = self
            .epochs
            .containing(&self.epochs.current(), Version(version.0.saturating_sub(1)))?;
        let index = epoch.index.read();
        Ok(index.entry(version).is_some_and(|entry| entry.takes_effect))
    }

    /// Returns the progress of each branch through the commit pipeline.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn stages(&self) -> Result<Vec<Stages>, StoreError> {
        self.epochs.refresh()?;
        self.epochs.switch_if_outdated()?;
        let durable = self.log.head().durable();
        let Visited {
            collected: tail,
            epoch,
            end: visible,
        } = TailReader::new(self.epochs).visit(
            |tail: &mut Vec<_>, TailItem { entry, commits, .. }| {
                if *commits {
                    tail.push((entry.header.branch, entry.header.version));
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        let index = epoch.index.read();
        let stages = index.branches().map(|(id, state)| {
            // Returns the branch's newest commit up to `max`, from the tail or else from the index.
            let newest = |max: Version| {
                let in_tail = tail
                    .iter()
                    .rfind(|(branch, version)| *branch == id && *version <= max);
                match in_tail {
                    Some((_, version)) => *version,
                    None => index.version_at(id, max.min(visible)),
                }
            };
            Stages {
                branch: state.name.clone(),
                written: newest(Version(u64::MAX)),
                durable: newest(durable),
                committed: newest(visible),
                checkpointed: state.checkpoint_head(),
            }
        });
        Ok(stages.collect())
    }

    /// Returns the interface to the cluster, or fails if this process has none, as in a build
    /// without Raft.
    pub(crate) fn cluster(&self) -> Result<&'a dyn Cluster, StoreError> {
        let no_cluster = || LogError::Replica {
            path: self.log.path().to_owned(),
        };
        Ok(self.store.cluster().ok_or_else(no_cluster)?)
    }

    /// Waits until every commit that was acknowledged on this machine is visible or lost. Without a
    /// quorum, it returns after the commit timeout and does not wait for the same commits again.
    ///
    /// # Errors
    /// `Log` in a forked child of the process that opened the store.
    pub fn wait_for_pending(&self) -> Result<(), StoreError> {
        // The closure supplies the commit timeout, which a process without a cluster does not know.
        self.store.pending_commits().wait(|| {
            self.store
                .cluster()
                .map(|cluster| cluster.timeout(self.store))
        })
    }

    /// Returns the time that this node assigns to a commit that follows one at `last_ms`. Both are
    /// in milliseconds since the Unix epoch. The caller must not hold the lock of an index.
    pub fn commit_time(&self, last_ms: i64) -> i64 {
        self.store.clock().commit_time(last_ms, || self.is_leader())
    }
}
