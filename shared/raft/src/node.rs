//! What a node's log and its state machine share: the store, and what is kept beside the entries.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use maniac_base::{Term, Version};
use maniac_log::{Log, LogError, LogPoint, MembershipAt, ReplicaState};
use maniac_store::Store;
use openraft::Membership;
use parking_lot::Mutex;

use crate::intake::Intake;
use crate::members::{self, Address};
use crate::worker::{Worker, run};

pub struct Node {
    pub(crate) store: Arc<Store>,
    pub(crate) worker: Arc<dyn Worker>,
    pub intake: Intake,
    state: Mutex<ReplicaState>,
    /// Held while a checkpoint is made, or comes from another node.
    pub(crate) checkpoint: Mutex<()>,
    /// The newest entry that refers to an older version than its branch's head.
    pub(crate) looked_back: Mutex<Version>,
}

impl Node {
    /// Opens a store as a node of a cluster. One that was none becomes one; what it holds is not touched, and from now on
    /// counts as a snapshot that Raft's log goes on behind.
    pub fn open(store: Arc<Store>, worker: Arc<dyn Worker>) -> io::Result<Arc<Node>> {
        let log = store.log();
        // What a killed process or a failed disk left is cleared up before Raft is told what there is.
        log.while_nobody_appends(|| Ok::<_, LogError>(())).map_err(io::Error::other)?;
        // Raft takes what is there for safe, which a killed process may not have waited for.
        log.durable_to(log.head().written(), log.losses()).map_err(io::Error::other)?;
        let state = match log.replica_state().map_err(io::Error::other)? {
            Some(state) => state,
            None => {
                let version = store.refresh().map_err(io::Error::other)?;
                let purged = (version > Version(0)).then_some(LogPoint { term: Term(0), version });
                let state = ReplicaState { purged, ..ReplicaState::default() };
                log.save_replica_state(&state).map_err(io::Error::other)?;
                state
            }
        };
        if let Some(purged) = state.purged.filter(|purged| purged.version > log.head().written()) {
            log.begin_behind(purged.version).map_err(io::Error::other)?;
        }
        let node = Node {
            store: store.clone(),
            intake: Intake::new(store.clone(), state.vote.map_or(Term(0), |vote| vote.term)),
            worker,
            state: Mutex::new(state),
            checkpoint: Mutex::default(),
            looked_back: Mutex::default(),
        };
        if node.adopted().map_err(io::Error::other)?.is_some() {
            node.change_now(take_adopted_membership)?;
        }
        // It is kept when it is committed, which `HEAD` need not say any more.
        if let Some((point, _)) = node.state().membership {
            log.publish_committed(point.version);
        }
        log.head().confirm();
        Ok(Arc::new(node))
    }

    /// Whether it has neither founded a cluster nor heard from one.
    pub fn is_new(&self) -> bool {
        matches!(self.state(), ReplicaState { membership: None, vote: None, .. })
    }

    /// Remembers that this node is to be taken in by a cluster, so that it founds none of its own meanwhile.
    pub fn join(&self, cluster: u32) -> io::Result<()> {
        self.change_now(|state| (state.joins, state.cluster) = (true, cluster))
    }

    /// Makes this node the only one of a new cluster, if it is in none. Others are added to it.
    ///
    /// openraft's own way, `Raft::initialize`, asks for a log without entries.
    pub fn found(&self, id: u64, address: Address) -> io::Result<()> {
        let state = self.state();
        if state.joins && state.membership.is_none() {
            return Err(io::Error::other(
                "the cluster that this store was to join has not taken it in: start it with \"join\" again, and add it there",
            ));
        }
        if self.is_new() {
            let cluster = self.log().disk().random()? as u32;
            self.change_now(|state| state.cluster = cluster)?;
        }
        let (Some(point), None) = (state.purged, &state.membership) else { return Ok(()) };
        let members = Membership::new(vec![[id].into()], BTreeMap::from([(id, address)])).map_err(io::Error::other)?;
        self.change_now(|state| state.membership = Some((point, members::encode(&members))))
    }

    /// Whether a node that began with a snapshot of so many entries might lack what a later one refers to.
    pub(crate) fn is_outdated(&self, snapshot: u64) -> bool {
        Version(snapshot) < *self.looked_back.lock()
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        self.store.log()
    }

    pub(crate) fn state(&self) -> ReplicaState {
        self.state.lock().clone()
    }

    /// The newest entry that Raft can't have from here any more.
    pub(crate) fn purged(&self) -> Result<Option<LogPoint>, LogError> {
        Ok([self.state().purged, self.adopted()?].into_iter().flatten().max_by_key(|point| point.version))
    }

    /// The last entry of a checkpoint of another node, if that has come and nothing was removed since.
    fn adopted(&self) -> Result<Option<LogPoint>, LogError> {
        // To know where the log starts, its directory is read.
        let Some(adopted) = self.state.lock().adopted.as_ref().map(|adopted| adopted.last) else { return Ok(None) };
        Ok((adopted.version == self.log().start()?).then_some(adopted))
    }

    /// Changes what is kept; it is on disk when this returns.
    pub(crate) fn change_now(&self, change: impl FnOnce(&mut ReplicaState)) -> io::Result<()> {
        let mut state = self.state.lock();
        let mut changed = state.clone();
        change(&mut changed);
        self.log().save_replica_state(&changed).map_err(io::Error::other)?;
        *state = changed;
        Ok(())
    }

    /// The same, behind all that is to be written before.
    pub(crate) async fn change(
        self: &Arc<Self>,
        change: impl FnOnce(&mut ReplicaState) + Send + 'static,
    ) -> io::Result<()> {
        let node = self.clone();
        run(&*self.worker, move || node.change_now(change)).await
    }
}

/// Settings of openraft's that nodes have in the simulation too.
pub fn safe_settings() -> openraft::Config {
    // Others get entries before they are on the leader's disk. Where the machine stops, that one may come back without them,
    // and must not go on in the same term.
    let safe = openraft::Config { enable_leader_restore: Some(false), ..openraft::Config::default() };
    openraft::Config { enable_pre_vote: Some(true), broadcast_submitted_on_append: Some(true), ..safe }
}

/// A checkpoint has come: the membership that came with it counts, unless there is a newer one.
pub(crate) fn take_adopted_membership(state: &mut ReplicaState) {
    let adopted = state.adopted.as_ref().and_then(|adopted| adopted.membership.clone());
    let version = |membership: &Option<MembershipAt>| membership.as_ref().map(|(point, _)| point.version);
    if version(&adopted) > version(&state.membership) {
        state.membership = adopted;
    }
}
