//! The way of an entry to the node that leads, whichever that is.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use maniac_base::{BranchId, Term, Version};
use maniac_log::{Durability, EntryCopy};
use maniac_store::{Lease, Store};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, LogIdOptionExt, ReadPolicy};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::election_hold::{ElectionHold, LARGE_ENTRY};
use super::lease::{Granted, Leases};
use super::messages::{AskHead, Has, Head, Identity, MemberState, Nothing};
use super::peer::{Peer, Peers, unavailable};
use super::undecided::{NO_MAJORITY, NOBODY_LEADS, REFUSED, Undecided, left_out};
use super::{Raft, path};
use crate::machine::referred_by;
use crate::members::Address;
use crate::node::Node;
use crate::point::version;
use crate::propose::Proposals;

/// How long to wait for the answer to a question that may be asked again.
const ANSWER: Duration = Duration::from_secs(2);
/// Between two attempts while nobody leads.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub struct Proposer(Arc<Shared>);

struct Shared {
    id: u64,
    store: Arc<Store>,
    node: Arc<Node>,
    raft: Raft,
    proposals: Arc<Proposals<TokioRuntime>>,
    leases: Leases,
    election_hold: ElectionHold,
    /// When a leader has last sent something.
    heard: Mutex<Instant>,
    peers: Peers,
    /// Connections to other nodes, by their ids and addresses.
    open: Mutex<HashMap<(u64, String), Peer>>,
}

impl Proposer {
    pub fn new(id: u64, node: Arc<Node>, raft: Raft, peers: Peers) -> Proposer {
        let (store, proposals) = (node.store.clone(), Proposals::new(node.clone(), raft.clone()));
        let (leases, heard, open) = (Leases::default(), Mutex::new(Instant::now()), Mutex::default());
        Proposer(Arc::new(Shared {
            id,
            store,
            node,
            raft,
            proposals,
            leases,
            election_hold: ElectionHold::default(),
            heard,
            peers,
            open,
        }))
    }

    pub fn proposals(&self) -> &Proposals<TokioRuntime> {
        &self.0.proposals
    }

    /// Has the leader commit an entry, whoever that is. It may be proposed more than once. One that has a term is given up
    /// when another leader is there. See `Proposals::propose` for `held`.
    pub async fn commit(
        &self,
        entry: EntryCopy,
        mut durability: Durability,
        within: Duration,
        held: impl Fn(Version),
    ) -> Result<Version, Undecided> {
        let until = Instant::now() + within;
        let mut unanswered = None;
        loop {
            let answer = tokio::time::timeout_at(until.into(), self.ask_leader(&entry, durability, &held)).await;
            match answer.map_or_else(|_| Err(Undecided::open(NO_MAJORITY)), |answer| answer.map_err(Undecided::from)) {
                Ok(None) => (),
                Ok(Some(version)) => return Ok(version),
                Err(undecided) if undecided.is_open => unanswered = Some(undecided),
                Err(undecided) => return Err(Undecided { is_open: unanswered.is_some(), ..undecided }),
            }
            // The writer could take another leader's word for one about the version that the entry has had so far.
            durability = Durability::Full;
            let term = entry.header().term.0;
            if term > 0 && self.0.raft.metrics().borrow_watched().current_term > term {
                let undecided = Undecided::not_taken("another node leads the cluster now");
                return Err(Undecided { is_open: unanswered.is_some(), ..undecided });
            }
            // An attempt needs time for its answer.
            if Instant::now() + 2 * PAUSE >= until {
                let refusal = self.check_member().map_or_else(Undecided::from, |()| Undecided::not_taken(NOBODY_LEADS));
                return Err(unanswered.unwrap_or(refusal));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn ask_leader(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        held: impl Fn(Version),
    ) -> Result<Option<Version>, Status> {
        let Some((leader, address)) = self.leader() else { return Ok(None) };
        if leader == self.0.id {
            return self.decide(entry.clone(), durability, held).await;
        }
        // The writer goes on when the entry has come back to this node, so the leader must not keep it.
        let durability = if durability == Durability::Off { Durability::Normal } else { durability };
        self.while_leads(leader, self.way_to(leader, &address)?.propose(entry, durability, held)).await
    }

    /// Waits for a leader's answer until another one is elected. One that has frozen would keep it until its connection ends.
    async fn while_leads<T>(&self, leader: u64, answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let mut metrics = self.0.raft.server_metrics();
        let deposed = async {
            let stays = |now: Option<u64>| now.is_none_or(|now| now == leader);
            while stays(metrics.borrow_watched().current_leader) && metrics.changed().await.is_ok() {}
        };
        match select(pin!(answer), pin!(deposed)).await {
            Either::Left((Err(failed), _)) if failed.code() == Code::Unavailable => {
                Err(Status::unavailable(format!("node {leader}: {}", failed.message())))
            }
            Either::Left((answer, _)) => answer,
            Either::Right(_) => Err(Status::unavailable(format!("node {leader} has lost the lead"))),
        }
    }

    pub fn election_hold(&self) -> &ElectionHold {
        &self.0.election_hold
    }

    pub fn note_leader(&self) {
        *self.0.heard.lock() = Instant::now();
    }

    /// Whether this node leads a cluster that has no such node.
    pub fn has_left_out(&self, id: u64) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.current_leader == Some(self.0.id) && metrics.membership_config.membership().get_node(&id).is_none()
    }

    /// Refuses a node that knows that it is no member.
    fn check_member(&self) -> Result<(), Status> {
        let members = self.0.raft.metrics().borrow_watched().membership_config.clone();
        members.get_node(&self.0.id).map(drop).ok_or_else(|| left_out(self.0.id))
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
        self.check_member()?;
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
        let held = self.0.node.intake.held();
        let read = self.0.raft.get_read_linearizer(policy).await;
        let read = read.map_err(|error| Status::unavailable(error.to_string()))?;
        let committed = version(read.read_log_id().index());
        if confirmed && held > committed {
            let wait = self.0.raft.wait(Some(ANSWER));
            let applied = wait.applied_index_at_least(Some(held.0 - 1), "what is held").await;
            return applied.map(|_| Head { version: held.0 }).map_err(|_| Status::unavailable(NO_MAJORITY));
        }
        Ok(Head { version: committed.0 })
    }

    /// This node's turn to write on a branch, if it leads and nobody has that.
    pub fn lease_at_once(&self, branch: BranchId) -> Option<Granted> {
        // One that has taken itself out leads on for a moment.
        let may_grant = self.leads() && self.check_member().is_ok() && self.0.proposals.has_majority();
        may_grant.then(|| self.0.leases.try_take(branch, self.0.id))?.map(|lease| self.grant(lease))
    }

    /// The turn of this node, from whoever leads, or that of another one which takes this one for the leader.
    pub async fn lease(
        &self,
        branch: BranchId,
        other: Option<u64>,
        patience: Duration,
    ) -> Result<Option<Granted>, Status> {
        if other.is_none() {
            self.check_member()?;
        }
        match self.leader() {
            Some((leader, _)) if leader == self.0.id && !self.0.proposals.has_majority() => {
                Err(Status::unavailable(NO_MAJORITY))
            }
            Some((leader, _)) if leader == self.0.id => {
                Ok(self.0.leases.take(branch, other.unwrap_or(leader), patience).await.map(|lease| self.grant(lease)))
            }
            Some((leader, address)) if other.is_none() => {
                let peer = self.way_to(leader, &address)?;
                let asked = self.while_leads(leader, peer.lease(branch, Some(self.0.id), patience));
                if self.0.heard.lock().elapsed() < Duration::from_millis(self.0.raft.config().election_timeout_max) {
                    return asked.await;
                }
                // A busy handler counts only the time that it has given.
                let silent = |_| Status::unavailable(format!("node {leader} is silent"));
                tokio::time::timeout(patience, asked).await.map_err(silent)?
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
            let (code, reason) = match has {
                // One that is behind may be about to get it.
                Err(status) if status.code() == Code::NotFound => {
                    (if is_behind { Code::Aborted } else { REFUSED }, format!("node {id} does not have version {at}"))
                }
                Err(_) if !is_new || !is_retained => {
                    (REFUSED, format!("node {id} does not say whether it has version {at}"))
                }
                _ => continue,
            };
            return Err(Status::new(code, format!("{reason}: take a newer version")));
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
    pub async fn decide(
        &self,
        entry: EntryCopy,
        durability: Durability,
        held: impl Fn(Version),
    ) -> Result<Option<Version>, Status> {
        if let Some((branch, at)) = referred_by(&entry).filter(|_| self.leads()) {
            self.check_everywhere(branch, at).await?;
        }
        // The hold ends when this call returns or is cancelled.
        let mut hold = JoinSet::new();
        if entry.bytes().len() > LARGE_ENTRY {
            let others = self.nodes().into_iter().filter(|node| !node.is_here);
            let (peers, this): (Vec<_>, _) =
                (others.filter_map(|node| self.way_to(node.id, &node.address).ok()).collect(), self.clone());
            hold.spawn(async move {
                while this.leads() {
                    this.election_hold().signal(&peers).await;
                }
            });
        }
        self.0.proposals.propose(entry, durability, held).await.map_err(Status::unavailable)
    }
}
