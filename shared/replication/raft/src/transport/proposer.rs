//! Routes commits and reads to the current leader, which may be this node.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use maniac_base::{BranchId, Term, Version};
use maniac_log::{Durability, EntryCopy};
use maniac_store::Store;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, LogIdOptionExt, ReadPolicy};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::Raft;
use super::commit_error::{CommitError, NO_LEADER, NO_QUORUM, REFUSED, not_a_member};
use super::election_hold::{ElectionHold, LARGE_ENTRY};
use super::peer::{Confirmation, Peers, is_unanswered, unavailable};
use super::proto::{Empty, HeadResponse, MemberState, WriteLockState};
use super::reachability::Reachability;
use crate::health::Health;
use crate::leader::proposals::Proposals;
use crate::membership::MemberRecord;
use crate::node::Node;
use crate::storage::point::version;
use crate::storage::state_machine::referenced_version;

/// The timeout of a request that is safe to retry.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A running node's Raft instance, with what its tasks know about the other nodes.
pub(crate) struct Proposer {
    pub id: u64,
    pub store: Arc<Store>,
    pub node: Arc<Node>,
    pub raft: Raft,
    pub proposals: Arc<Proposals<TokioRuntime>>,
    pub health: Health,
    pub election_hold: ElectionHold,
    /// The time of the last AppendEntries request from a leader.
    last_contact: Mutex<Instant>,
    pub reachability: Arc<Reachability>,
    pub peers: Peers,
}

impl Proposer {
    pub(crate) fn new(
        health: Health,
        node: Arc<Node>,
        raft: Raft,
        peers: Peers,
        reachability: Arc<Reachability>,
    ) -> Proposer {
        let store = node.store.clone();
        let proposals = Proposals::new(node.clone(), raft.clone());
        Proposer {
            health,
            reachability,
            id: peers.sender,
            store,
            node,
            raft,
            proposals,
            election_hold: ElectionHold::default(),
            last_contact: Mutex::new(Instant::now()),
            peers,
        }
    }

    /// Commits an entry through the current leader, retrying until the timeout. An entry that is
    /// bound to a term fails once that term is over. See also `Proposals::propose`.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        entry: EntryCopy,
        mut durability: Durability,
        within: Duration,
        on_acknowledged: impl Fn(Version),
    ) -> Result<Version, CommitError> {
        let deadline = Instant::now() + within;
        let mut in_doubt_error = None;
        loop {
            let response = tokio::time::timeout_at(
                deadline.into(),
                self.propose_to_leader(&entry, durability, &on_acknowledged),
            )
            .await;
            let outcome = match response {
                Ok(response) => response.map_err(CommitError::from),
                Err(_elapsed) => Err(CommitError::in_doubt(NO_QUORUM)),
            };
            match outcome {
                // No leader has taken the entry.
                Ok(None) => (),
                Ok(Some(version)) => return Ok(version),
                Err(failure) if failure.is_in_doubt => in_doubt_error = Some(failure),
                Err(failure) => {
                    return Err(CommitError {
                        is_in_doubt: in_doubt_error.is_some(),
                        ..failure
                    });
                }
            }

            // Do not acknowledge a retry early: the writer could mistake the acknowledgement for
            // one of the version from the previous attempt.
            durability = Durability::Full;
            let term = entry.header().term.0;
            if term > 0 && self.term() > term {
                let failure = CommitError::rejected("another node leads the cluster now");
                return Err(CommitError {
                    is_in_doubt: in_doubt_error.is_some(),
                    ..failure
                });
            }
            // Do not start an attempt that has no time to finish.
            if Instant::now() + 2 * RETRY_DELAY >= deadline {
                let refusal = match self.check_member() {
                    Ok(()) => CommitError::rejected(NO_LEADER),
                    Err(status) => CommitError::from(status),
                };
                return Err(in_doubt_error.unwrap_or(refusal));
            }
            let in_doubt = in_doubt_error.as_ref().map(|error| error.reason.as_str());
            tracing::debug!(in_doubt, "no leader has committed the entry; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Makes one attempt. Returns `None` if no leader is known, or that node no longer leads.
    async fn propose_to_leader(
        self: &Arc<Self>,
        entry: &EntryCopy,
        durability: Durability,
        on_acknowledged: impl Fn(Version),
    ) -> Result<Option<Version>, Status> {
        let Some((leader, address)) = self.leader() else {
            return Ok(None);
        };
        if leader == self.id {
            return self
                .commit_as_leader(entry.clone(), durability, on_acknowledged)
                .await;
        }
        // The writer continues only after the entry is replicated back to this node, so the leader
        // must not delay it.
        let durability = if durability == Durability::Off {
            Durability::Normal
        } else {
            durability
        };
        let peer = self.peers.at(leader, &address)?;
        self.while_leads(
            leader,
            &address,
            peer.propose(entry, durability, on_acknowledged),
        )
        .await
    }

    /// Awaits a leader's response, but fails as soon as another leader is elected. A frozen leader
    /// would otherwise block the caller until the connection times out. If no response arrives, the
    /// error names the leader's `address`.
    pub(crate) async fn while_leads<T>(
        &self,
        leader: u64,
        address: &str,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut metrics = self.raft.server_metrics();
        let deposed = async {
            loop {
                let current_leader = metrics.borrow_watched().current_leader;
                if current_leader.is_some_and(|current| current != leader) {
                    return;
                }
                if metrics.changed().await.is_err() {
                    // Raft has stopped.
                    return;
                }
            }
        };
        match select(pin!(response), pin!(deposed)).await {
            Either::Left((Err(status), _)) if is_unanswered(&status) => {
                let message = format!(
                    "node {leader} is not responding at {address}: {}",
                    status.message()
                );
                Err(Status::new(status.code(), message))
            }
            Either::Left((Err(status), _)) if status.code() == Code::Unavailable => Err(
                Status::unavailable(format!("node {leader}: {}", status.message())),
            ),
            Either::Left((response, _)) => response,
            Either::Right(_) => Err(Status::unavailable(format!(
                "node {leader} is no longer the leader"
            ))),
        }
    }

    pub(crate) fn record_leader_contact(&self) {
        *self.last_contact.lock() = Instant::now();
    }

    /// Returns the time since another node's last request as the leader, or since this one's start.
    pub(crate) fn leader_silence(&self) -> Duration {
        self.last_contact.lock().elapsed()
    }

    /// Returns what the log records about a member.
    pub(crate) fn record_of(&self, id: u64) -> Option<MemberRecord> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.get_node(&id).cloned()
    }

    /// Probes the links to the other nodes until this one stops. See `Reachability::probe`.
    pub(crate) async fn probe_links(self: Arc<Self>, transfer: impl Fn(u64)) {
        self.reachability
            .probe(&self.peers, || self.nodes(), transfer)
            .await;
    }

    /// Returns true if this leader's heartbeats reach a quorum, but not node `id`. That node cannot
    /// complete a commit, and would only keep the lease from the others.
    pub(crate) fn has_lost_contact_with(&self, id: u64) -> bool {
        self.nodes()
            .iter()
            .any(|node| node.id == id && !self.reachability.is_live(node))
            && self.proposals.has_quorum()
            && !self.election_hold.is_active()
    }

    /// Returns true if this node is the leader and node `id` is not a member.
    pub(crate) fn is_non_member(&self, id: u64) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.current_leader == Some(self.id)
            && metrics
                .membership_config
                .membership()
                .get_node(&id)
                .is_none()
    }

    /// Fails if this node is not in its own membership.
    pub(crate) fn check_member(&self) -> Result<(), Status> {
        let metrics = self.raft.metrics();
        if metrics
            .borrow_watched()
            .membership_config
            .get_node(&self.id)
            .is_none()
        {
            return Err(not_a_member(self.id));
        }
        Ok(())
    }

    /// Returns the id and the address of the current leader, if one is known.
    pub(crate) fn leader(&self) -> Option<(u64, String)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let record = metrics.membership_config.get_node(&leader);
        let address = record.map(|record| self.peers.addresses.address_of(leader, record));
        Some((leader, address.unwrap_or_default()))
    }

    /// Returns true if this node believes that it is the leader.
    pub(crate) fn leads(&self) -> bool {
        self.raft.metrics().borrow_watched().current_leader == Some(self.id)
    }

    /// Returns the current leader's committed version.
    pub(crate) async fn leader_head(
        &self,
        confirmation: Confirmation,
    ) -> Result<HeadResponse, Status> {
        self.check_member()?;
        let (leader, address) = self
            .leader()
            .ok_or_else(|| Status::unavailable(NO_LEADER))?;
        if leader == self.id {
            return self.head(confirmation).await;
        }
        let peer = self.peers.at(leader, &address)?;
        self.while_leads(leader, &address, peer.head(confirmation, REQUEST_TIMEOUT))
            .await
    }

    /// Returns the leader's committed version, confirmed by a quorum, for the node's own regular
    /// check.
    pub(crate) async fn confirmed_head(&self) -> Result<Version, Status> {
        let (leader, address) = self
            .leader()
            .ok_or_else(|| Status::unavailable(NO_LEADER))?;
        self.check_member()?;
        let head = if leader == self.id {
            self.head(Confirmation::Quorum).await?
        } else {
            // The leader stops batching after `Head`, because it assumes that a client is waiting.
            // No client waits for this check, so ask with `LeaderHead` instead.
            let peer = self.peers.at(leader, &address)?;
            self.while_leads(
                leader,
                &address,
                peer.leader_head(Confirmation::Quorum, REQUEST_TIMEOUT),
            )
            .await?
        };
        Ok(Version(head.version))
    }

    /// Returns the committed version if this node is the leader.
    pub(crate) async fn head(&self, confirmation: Confirmation) -> Result<HeadResponse, Status> {
        let policy = match confirmation {
            Confirmation::Quorum => ReadPolicy::ReadIndex,
            Confirmation::LeaderLease => ReadPolicy::LeaseRead,
        };
        let acknowledged = self.node.appender.acknowledged();
        let read = self.raft.get_read_linearizer(policy).await;
        let read = read.map_err(|error| Status::unavailable(error.to_string()))?;
        let committed = version(read.read_log_id().index());
        if confirmation == Confirmation::Quorum && acknowledged > committed {
            let wait = self.raft.wait(Some(REQUEST_TIMEOUT));
            // Raft's index is the version minus one.
            wait.applied_index_at_least(Some(acknowledged.0 - 1), "early acknowledgements")
                .await
                .map_err(|_| Status::unavailable(NO_QUORUM))?;
            return Ok(HeadResponse {
                version: acknowledged.0,
            });
        }
        Ok(HeadResponse {
            version: committed.0,
        })
    }

    /// Returns true if this follower's links with its leader seem to work in both directions.
    pub(crate) fn is_in_contact_with(&self, leader: u64) -> bool {
        self.last_contact.lock().elapsed()
            < Duration::from_millis(self.raft.config().election_timeout_max)
            && !self.reachability.is_unreachable(leader)
    }

    /// Waits until this node's log reaches `version`. Returns false after the deadline.
    pub(crate) async fn receives(&self, version: Version, deadline: Instant) -> bool {
        let mut received = self.node.appender.received.subscribe();
        let arrived = received.wait_for(|_| self.store.last_written() >= version);
        tokio::time::timeout_at(deadline.into(), arrived)
            .await
            .is_ok()
    }

    pub(crate) fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    /// Returns the cluster's members, ordered by id.
    pub(crate) fn nodes(&self) -> Vec<MemberState> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let member_state = |(id, record): (&u64, &MemberRecord)| {
            let is_here = *id == self.id;
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|matched| matched.get(id)?.as_ref());
            let last_contact = metrics
                .heartbeat
                .as_ref()
                .and_then(|last_contact| last_contact.get(id)?.as_ref());
            let is_leader = metrics.current_leader == Some(*id);
            let role = if is_leader {
                "leader"
            } else if membership.voter_ids().any(|voter| voter == *id) {
                "follower"
            } else {
                "learner"
            };
            // The time since this node last heard from the other. A follower knows it only for its
            // leader, and counts a one-way failure of that link as silence.
            let silence = if is_here {
                None
            } else if is_leader {
                Some(
                    self.last_contact
                        .lock()
                        .elapsed()
                        .max(self.reachability.cut_off_for()),
                )
            } else {
                last_contact.map(|last_contact| last_contact.elapsed())
            };

            let mut state = MemberState {
                problem: self.reachability.probe_error(*id),
                id: *id,
                address: self.peers.addresses.address_of(*id, record),
                role: role.into(),
                is_here,
                term: metrics.current_term,
                version: if is_here {
                    Some(self.store.head().0)
                } else {
                    matched.map(|matched| matched.index + 1)
                },
                silent_ms: silence.map(|silence| silence.as_millis() as u64),
                is_unreachable: self.reachability.is_unreachable(*id),
                name: record.name.clone(),
                ..MemberState::default()
            };
            if is_here {
                self.health.describe(&mut state, record);
            }
            state
        };
        membership.nodes().map(member_state).collect()
    }

    /// Like `nodes`, with the write locks that this node holds, and those that the others held at
    /// the last probe.
    pub(crate) fn nodes_with_locks(&self) -> Vec<MemberState> {
        let mut nodes = self.nodes();
        for node in &mut nodes {
            if !node.is_here {
                let report = self.reachability.report_of(node.id);
                node.write_locks = report.unwrap_or_default().write_locks;
                continue;
            }
            // The locks are only a hint for the operator, and must not make a probe fail.
            for holder in self.store.lock_holders().unwrap_or_default() {
                node.write_locks.push(WriteLockState {
                    branch: holder.branch.0,
                    process: holder.process,
                    held_ms: holder.held_for.as_millis() as u64,
                });
            }
        }
        nodes
    }

    /// Checks that every node has, or will receive, a version of a branch. A node that started from
    /// a snapshot lacks earlier history.
    async fn check_on_all_nodes(&self, branch: BranchId, at: Version) -> Result<(), Status> {
        let has_tag = self.store.refs().tags().is_ok_and(|tags| {
            tags.iter()
                .any(|tag| (tag.branch, tag.version) == (branch, at))
        });
        // Every node keeps a tagged version, and the head of a branch.
        if has_tag || self.store.branch_head(branch).is_ok_and(|head| head <= at) {
            return Ok(());
        }

        let metrics = self.raft.metrics().borrow_watched().clone();
        let purged = metrics.purged.next_index();
        // A version of the current term was replicated by this leader.
        let is_new = self
            .store
            .cluster_node()
            .term_of(at)
            .is_ok_and(|term| term == Some(Term(metrics.current_term)));
        // A node may have pruned a version that is outside the retention.
        let is_retained = self.store.refs().retains(branch, at).unwrap_or(false);

        for MemberState {
            id,
            address,
            is_here,
            version,
            ..
        } in self.nodes()
        {
            let is_behind = version.is_some_and(|version| version <= at.0);
            let answer = if is_here {
                self.has_version(branch, at).await
            } else if is_new && is_behind && version >= Some(purged) {
                // The node will receive the version with the log, so there is no need to ask it.
                continue;
            } else {
                self.peers
                    .at(id, &address)?
                    .has_version(branch, at, REQUEST_TIMEOUT / 2)
                    .await
            };
            let Err(status) = answer else {
                continue;
            };

            let (code, reason) = if status.code() == Code::NotFound {
                // A lagging node may receive the version soon, so the caller can retry.
                let code = if is_behind { Code::Aborted } else { REFUSED };
                (code, format!("node {id} does not have version {at}"))
            } else if !is_new || !is_retained {
                // The node has not answered. That is tolerated only if it must have the version.
                (
                    REFUSED,
                    format!("node {id} did not confirm that it has version {at}"),
                )
            } else {
                continue;
            };
            return Err(Status::new(code, format!("{reason}: use a newer version")));
        }
        Ok(())
    }

    /// Fails unless this node has a branch at a version.
    pub(crate) async fn has_version(&self, branch: BranchId, at: Version) -> Result<Empty, Status> {
        let store = self.store.clone();
        let has_version = tokio::task::spawn_blocking(move || store.refs().has_version(branch, at))
            .await
            .map_err(unavailable)?;
        let has_version = has_version.map_err(unavailable)?;
        if has_version {
            Ok(Empty {})
        } else {
            Err(Status::not_found("this node does not have the version"))
        }
    }

    /// Commits an entry. Returns `None` if this node is not the leader.
    pub(crate) async fn commit_as_leader(
        self: &Arc<Self>,
        entry: EntryCopy,
        durability: Durability,
        on_acknowledged: impl Fn(Version),
    ) -> Result<Option<Version>, Status> {
        // A new branch or tag refers to a version, which every node must have.
        if let Some((branch, at)) = referenced_version(&entry)
            && self.leads()
        {
            self.check_on_all_nodes(branch, at).await?;
        }
        // Postpone elections while a large entry is replicated. The hold ends when this call
        // returns or is cancelled.
        let mut hold = JoinSet::new();
        if entry.bytes().len() > LARGE_ENTRY {
            let others = self.nodes().into_iter().filter(|node| !node.is_here);
            let peers: Vec<_> = others
                .filter_map(|node| self.peers.at(node.id, &node.address).ok())
                .collect();
            let this = self.clone();
            hold.spawn(async move {
                while this.leads() {
                    this.election_hold.signal(&peers).await;
                }
            });
        }
        self.proposals
            .propose(entry, durability, on_acknowledged)
            .await
            .map_err(Status::unavailable)
    }
}
