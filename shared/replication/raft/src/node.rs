//! The state that a node's log store and state machine share.
//!
//! A snapshot from the leader is *adopted* once its installation has begun.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use maniac_base::{Term, Version};
use maniac_log::{Log, LogError, LogPoint, MembershipAt, ReplicaState};
use maniac_store::Store;
use openraft::Membership;
use parking_lot::Mutex;

use crate::membership::{self, MemberRecord};
use crate::storage::appender::LeaderAppender;
use crate::storage::worker::{Worker, run};

/// A store together with its persistent Raft state: the vote, the membership and the purge point.
///
/// `state` caches the file `RAFT` and changes only after that file is durable. Lock order:
/// `checkpoint`, then `state`.
pub struct Node {
    pub(crate) store: Arc<Store>,
    pub(crate) worker: Arc<dyn Worker>,
    /// Serializes appends to the log.
    pub appender: LeaderAppender,
    state: Mutex<ReplicaState>,
    /// Held while a snapshot is built or installed.
    pub(crate) checkpoint: Mutex<()>,
    /// The last entry that created a branch or a tag at a version other than a branch head.
    pub(crate) last_history_reference: Mutex<Version>,
}

impl Node {
    /// Opens a store as a cluster node. A standalone store is converted: its content is unchanged
    /// and serves as the snapshot that precedes Raft's log.
    ///
    /// # Errors
    /// Fails if the log or the file `RAFT` cannot be read, written or synced.
    pub fn open(store: Arc<Store>, worker: Arc<dyn Worker>) -> io::Result<Arc<Node>> {
        let log = store.log();
        // Taking the append lock repairs a torn tail, which Raft must not see.
        log.with_appends_blocked(|| Ok::<_, LogError>(()))
            .map_err(io::Error::other)?;
        // Raft assumes that existing entries are durable, but a crashed process may not have
        // synced.
        log.durable_to(log.head().written(), log.truncations())
            .map_err(io::Error::other)?;

        let state = match log.replica().state().map_err(io::Error::other)? {
            Some(state) => state,
            // The store is standalone, so everything in it precedes Raft's log.
            None => {
                let version = store.refresh().map_err(io::Error::other)?;
                let purged = (version > Version(0)).then_some(LogPoint {
                    term: Term(0),
                    version,
                });
                let state = ReplicaState {
                    purged,
                    ..ReplicaState::default()
                };
                log.replica().save_state(&state).map_err(io::Error::other)?;
                state
            }
        };
        // The purge point is saved before the log is reset to it, so finish that after a crash.
        if let Some(purged) = state.purged
            && purged.version > log.head().written()
        {
            log.replica()
                .reset_after(purged.version)
                .map_err(io::Error::other)?;
        }

        let node = Node {
            store: store.clone(),
            appender: LeaderAppender::new(
                store.clone(),
                state.vote.map_or(Term(0), |vote| vote.term),
            ),
            worker,
            state: Mutex::new(state),
            checkpoint: Mutex::default(),
            last_history_reference: Mutex::default(),
        };
        // A crash may have come between installing a snapshot and saving its membership.
        if node.adopted().map_err(io::Error::other)?.is_some() {
            node.update_state_blocking(apply_snapshot_membership)?;
        }
        // A saved membership is committed. A crash may have lost that fact from `HEAD`, so publish
        // it again.
        if let Some((point, _)) = node.state().membership {
            log.replica().publish_committed(point.version);
        }
        // From now on, the cluster decides again which entries are committed.
        log.head().confirm();
        Ok(Arc::new(node))
    }

    /// Returns true if the node has neither a vote nor a membership.
    pub(crate) fn is_new(&self) -> bool {
        matches!(
            self.state(),
            ReplicaState {
                membership: None,
                vote: None,
                ..
            }
        )
    }

    /// Records that this node is waiting to be added to a cluster, so that it does not create one.
    pub(crate) fn join(&self, cluster: u32) -> io::Result<()> {
        self.update_state_blocking(|state| {
            state.joins = true;
            state.cluster = cluster;
        })
    }

    /// Founds a cluster of `voters`, unless this node already belongs to one. This covers stores
    /// with existing entries; an empty store also needs `Raft::initialize`.
    ///
    /// # Errors
    /// Fails if the node's state cannot be saved.
    pub fn bootstrap(&self, voters: BTreeMap<u64, MemberRecord>) -> io::Result<()> {
        let state = self.state();
        if self.is_new() {
            // A random id distinguishes this cluster from others with a copy of the store.
            let cluster = self.store.disk().random()? as u32;
            self.update_state_blocking(|state| state.cluster = cluster)?;
        }
        // Only a store that has existing entries and no membership yet has more to do here.
        let (Some(point), None) = (state.purged, &state.membership) else {
            return Ok(());
        };
        let members = Membership::new(vec![voters.keys().copied().collect()], voters)
            .map_err(io::Error::other)?;
        self.update_state_blocking(|state| {
            state.membership = Some((point, membership::encode(&members)))
        })
    }

    /// Returns true if a later entry may refer to history that a snapshot at this version lacks.
    pub(crate) fn is_outdated(&self, snapshot: u64) -> bool {
        Version(snapshot) < *self.last_history_reference.lock()
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        self.store.log()
    }

    pub(crate) fn state(&self) -> ReplicaState {
        self.state.lock().clone()
    }

    /// Returns the last entry that is no longer available to Raft.
    pub(crate) fn purged(&self) -> Result<Option<LogPoint>, LogError> {
        Ok([self.state().purged, self.adopted()?]
            .into_iter()
            .flatten()
            .max_by_key(|point| point.version))
    }

    /// Returns the last entry of the installed snapshot, if the log starts exactly there.
    fn adopted(&self) -> Result<Option<LogPoint>, LogError> {
        // Check the state first, because `Log::start` lists the directory.
        let adopted = self
            .state
            .lock()
            .adopted
            .as_ref()
            .map(|adopted| adopted.last);
        let Some(adopted) = adopted else {
            return Ok(None);
        };
        Ok((adopted.version == self.log().start()?).then_some(adopted))
    }

    /// Updates the persistent state. The change is durable when this returns.
    pub(crate) fn update_state_blocking(
        &self,
        change: impl FnOnce(&mut ReplicaState),
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        let mut changed = state.clone();
        change(&mut changed);
        self.log()
            .replica()
            .save_state(&changed)
            .map_err(io::Error::other)?;
        *state = changed;
        Ok(())
    }

    /// Updates the persistent state on the disk worker, after all jobs queued earlier.
    pub(crate) async fn update_state(
        self: &Arc<Self>,
        change: impl FnOnce(&mut ReplicaState) + Send + 'static,
    ) -> io::Result<()> {
        let node = self.clone();
        run(&*self.worker, move || node.update_state_blocking(change)).await
    }
}

/// Returns the openraft settings that real nodes and the simulation share.
pub fn base_config() -> openraft::Config {
    openraft::Config {
        // Followers receive entries before the leader has synced them. After a power failure the
        // leader may lack those entries, so it must not resume its term.
        enable_leader_restore: Some(false),
        enable_pre_vote: Some(true),
        broadcast_submitted_on_append: Some(true),
        ..openraft::Config::default()
    }
}

/// Adopts the membership of an installed snapshot, unless the node has a newer one.
pub(crate) fn apply_snapshot_membership(state: &mut ReplicaState) {
    let adopted = state
        .adopted
        .as_ref()
        .and_then(|adopted| adopted.membership.clone());
    let version =
        |membership: &Option<MembershipAt>| membership.as_ref().map(|(point, _)| point.version);
    if version(&adopted) > version(&state.membership) {
        state.membership = adopted;
    }
}
