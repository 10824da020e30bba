//! The way of an entry to the node that leads, whichever that is.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use maniac_base::{BranchId, Term, Version};
use maniac_log::EntryCopy;
use maniac_store::{Lease, Store};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, LogIdOptionExt, ReadPolicy};
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::lease::{Granted, Leases};
use super::messages::{AskHead, Decision, Has, Head, Identity, MemberState, Nothing, Proposal};
use super::peer::{Peer, Peers, unavailable};
use super::undecided::Undecided;
use super::{Raft, path};
use crate::machine::referred_by;
use crate::members::Address;
use crate::point::version;
use crate::propose::propose;

/// How long to wait for the answer to a question that may be asked again.
const ANSWER: Duration = Duration::from_secs(2);
/// Between two attempts while nobody leads.
const PAUSE: Duration = Duration::from_millis(20);
pub const NOBODY_LEADS: &str = "no node leads the cluster, since no majority of them can be reached";

#[derive(Clone)]
pub struct Proposer(Arc<Shared>);

struct Shared {
    id: u64,
    store: Arc<Store>,
    raft: Raft,
    leases: Leases,
    peers: Peers,
    /// Connections to other nodes, by their ids and addresses.
    open: Mutex<HashMap<(u64, String), Peer>>,
}

impl Proposer {
    pub fn new(id: u64, store: Arc<Store>, raft: Raft, peers: Peers) -> Proposer {
        Proposer(Arc::new(Shared { id, store, raft, leases: Leases::default(), peers, open: Mutex::default() }))
    }

    /// Has the leader commit an entry, whoever that is. It may be proposed more than once. One that has a term is given up
    /// when another leader is there.
    pub async fn commit(&self, entry: EntryCopy, within: Duration) -> Result<Version, Undecided> {
        let until = Instant::now() + within;
        let mut unanswered = None;
        loop {
            match self.ask_leader(&entry, until.saturating_duration_since(Instant::now())).await {
                Ok(Decision { version: 0, .. }) => (),
                Ok(Decision { version, .. }) => return Ok(Version(version)),
                Err(status) if status.code() == Code::Aborted => {
                    return Err(Undecided { is_open: unanswered.is_some(), reason: status.message().into() });
                }
                Err(status) => unanswered = Some(status),
            }
            let term = entry.header().term.0;
            if term > 0 && self.0.raft.metrics().borrow_watched().current_term > term {
                return Err(Undecided {
                    is_open: unanswered.is_some(),
                    reason: "another node leads the cluster now".into(),
                });
            }
            if Instant::now() + PAUSE >= until {
                return Err(match unanswered {
                    None => Undecided { is_open: false, reason: NOBODY_LEADS.into() },
                    Some(status) => Undecided { is_open: true, reason: status.message().into() },
                });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn ask_leader(&self, entry: &EntryCopy, within: Duration) -> Result<Decision, Status> {
        let Some((leader, address)) = self.leader() else { return Ok(Decision::default()) };
        if leader == self.0.id {
            let decided = tokio::time::timeout(within, self.decide(entry.clone())).await;
            return decided.unwrap_or_else(|_| Err(Status::deadline_exceeded("no majority of the nodes answers")));
        }
        let proposal = Proposal { entry: entry.bytes().to_vec() };
        self.while_leads(leader, self.way_to(leader, &address)?.ask(path::PROPOSE, proposal, within)).await
    }

    /// Waits for a leader's answer until another one is elected. One that has frozen would keep it until its connection ends.
    async fn while_leads<T>(&self, leader: u64, answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let mut metrics = self.0.raft.server_metrics();
        let deposed = async {
            let stays = |now: Option<u64>| now.is_none_or(|now| now == leader);
            while stays(metrics.borrow_watched().current_leader) && metrics.changed().await.is_ok() {}
        };
        match select(pin!(answer), pin!(deposed)).await {
            Either::Left((answer, _)) => answer,
            Either::Right(_) => Err(Status::unavailable(format!("node {leader} has lost the lead"))),
        }
    }

    /// Whether this node leads a cluster that has no such node.
    pub fn has_left_out(&self, id: u64) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.current_leader == Some(self.0.id) && metrics.membership_config.membership().get_node(&id).is_none()
    }

    fn leader(&self) -> Option<(u64, String)> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let address = metrics.membership_config.membership().get_node(&leader).cloned();
        Some((leader, address.unwrap_or_default().0))
    }

    /// Whether this node leads, as far as it knows.
    pub fn leads(&self) -> bool {
        self.0.raft.metrics().borrow_watched().current_leader == Some(self.0.id)
    }

    /// How far the leader is, whoever that is; `confirmed` by a majority.
    pub async fn leader_head(&self, confirmed: bool) -> Result<Head, Status> {
        let (leader, address) = self.leader().ok_or_else(|| Status::unavailable(NOBODY_LEADS))?;
        match leader == self.0.id {
            true => self.head(confirmed).await,
            false => {
                self.while_leads(leader, self.way_to(leader, &address)?.ask(path::HEAD, AskHead { confirmed }, ANSWER))
                    .await
            }
        }
    }

    /// The same if this node leads. Without a majority's word, one that has lost the others may not know yet.
    pub async fn head(&self, confirmed: bool) -> Result<Head, Status> {
        let policy = if confirmed { ReadPolicy::ReadIndex } else { ReadPolicy::LeaseRead };
        let read = self.0.raft.get_read_linearizer(policy).await;
        let read = read.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Head { version: version(read.read_log_id().index()).0 })
    }

    /// This node's turn to write on a branch, if it leads and nobody has that.
    pub fn lease_at_once(&self, branch: BranchId) -> Option<Granted> {
        self.leads().then(|| self.0.leases.try_take(branch, self.0.id))?.map(|lease| self.grant(lease))
    }

    /// The turn of this node, from whoever leads, or that of another one which takes this one for the leader.
    pub async fn lease(
        &self,
        branch: BranchId,
        other: Option<u64>,
        patience: Duration,
    ) -> Result<Option<Granted>, Status> {
        match self.leader() {
            Some((leader, _)) if leader == self.0.id => {
                Ok(self.0.leases.take(branch, other.unwrap_or(leader), patience).await.map(|lease| self.grant(lease)))
            }
            Some((leader, address)) if other.is_none() => {
                self.while_leads(leader, self.way_to(leader, &address)?.lease(branch, Some(self.0.id), patience)).await
            }
            _ => Err(Status::unavailable(NOBODY_LEADS)),
        }
    }

    fn grant(&self, lease: Lease) -> Granted {
        Granted { lease, written: self.0.store.log().head().written() }
    }

    /// The cluster's nodes, by their ids.
    pub fn nodes(&self) -> Vec<MemberState> {
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let state = |(id, Address(address)): (&u64, &Address)| {
            let is_here = *id == self.0.id;
            let matched = metrics.replication.as_ref().and_then(|matched| matched.get(id)?.as_ref());
            let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(id)?.as_ref());
            let role = match () {
                () if metrics.current_leader == Some(*id) => "leader",
                () if membership.voter_ids().any(|voter| voter == *id) => "follower",
                () => "learner",
            };
            MemberState {
                id: *id,
                address: address.clone(),
                role: role.into(),
                is_here,
                term: metrics.current_term,
                version: if is_here { Some(self.0.store.head().0) } else { matched.map(|matched| matched.index + 1) },
                silent_ms: heard.filter(|_| !is_here).map(|heard| heard.elapsed().as_millis() as u64),
            }
        };
        membership.nodes().map(state).collect()
    }

    /// Refuses a version that not every node has or is going to get: one that has begun with a checkpoint lacks what was before.
    async fn check_everywhere(&self, branch: BranchId, at: Version) -> Result<(), Status> {
        let has_tag =
            self.0.store.tags().is_ok_and(|tags| tags.iter().any(|tag| (tag.branch, tag.version) == (branch, at)));
        if has_tag || self.0.store.branch_head(branch).is_ok_and(|head| head <= at) {
            return Ok(());
        }
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        let purged = metrics.purged.next_index();
        // Only this leader can have sent it, and it has sent no checkpoint since.
        let is_new = self.0.store.term_of(at).is_ok_and(|term| term == Some(Term(metrics.current_term)));
        // Otherwise it may have let go of it by itself.
        let is_retained = self.0.store.retains(branch, at).unwrap_or(false);
        for MemberState { id, address, is_here, version, .. } in self.nodes() {
            let is_behind = version.is_some_and(|version| version <= at.0);
            let has = match () {
                () if is_here => self.has(branch, at).await,
                // It gets that with the log.
                () if is_new && is_behind && version >= Some(purged) => continue,
                () => {
                    self.way_to(id, &address)?.ask(path::HAS, Has { branch: branch.0, version: at.0 }, ANSWER / 2).await
                }
            };
            let reason = match has {
                Err(status) if status.code() == Code::NotFound => format!("node {id} does not have version {at}"),
                Err(_) if !is_new || !is_retained => {
                    format!("node {id} does not say whether it has version {at}")
                }
                _ => continue,
            };
            return Err(Status::aborted(format!("{reason}: take a newer version")));
        }
        Ok(())
    }

    /// Fails unless this node has a branch at a version.
    pub async fn has(&self, branch: BranchId, at: Version) -> Result<Nothing, Status> {
        let store = self.0.store.clone();
        let has = tokio::task::spawn_blocking(move || store.has_version(branch, at)).await.map_err(unavailable)?;
        let has = has.map_err(unavailable)?;
        if has { Ok(Nothing {}) } else { Err(Status::not_found("it is not here")) }
    }

    /// Fails if no node of this store, and of that number, answers at an address.
    pub async fn greet(&self, id: u64, address: &str) -> Result<(), Status> {
        let greeted = self.0.peers.at(id, address)?.ask::<_, Identity>(path::IDENTIFY, Nothing {}, ANSWER).await;
        greeted.map(drop)
    }

    fn way_to(&self, id: u64, address: &str) -> Result<Peer, Status> {
        let mut open = self.0.open.lock();
        if let Some(peer) = open.get(&(id, address.to_owned())) {
            return Ok(peer.clone());
        }
        let peer = self.0.peers.at(id, address)?;
        open.insert((id, address.to_owned()), peer.clone());
        Ok(peer)
    }

    /// Has an entry committed if this node leads.
    pub async fn decide(&self, entry: EntryCopy) -> Result<Decision, Status> {
        if let Some((branch, at)) = referred_by(&entry).filter(|_| self.leads()) {
            self.check_everywhere(branch, at).await?;
        }
        let version = propose(&self.0.raft, entry).await.map_err(Status::unavailable)?;
        Ok(Decision { version: version.unwrap_or_default().0, only_written: false })
    }
}
