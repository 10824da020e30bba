//! Changes the membership and the leader of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::ready;
use futures_util::stream::FuturesUnordered;
use maniac_store::StoreError;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, LogIdOptionExt};
use tokio::runtime::Handle;
use tonic::{Code, Status};

use crate::config::{Config, cluster_error, misconfigured};
use crate::membership::MemberRecord;
use crate::runtime::wait;
use crate::transport::{
    ChangeKind, ChangeRequest, Leasing, MemberState, NO_LEADER, PEER_TIMEOUT, Peers, Proposer,
    Raft, own_row,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time limit of a membership change. It is long because a new node must copy the whole store.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns false once the caller has cancelled the operation.
pub type ShouldContinue<'a> = &'a dyn Fn() -> bool;

/// The administrative operations of a running node. They block the calling thread.
pub(crate) struct Admin {
    pub config: Config,
    pub proposer: Arc<Proposer>,
    pub leasing: Arc<Leasing>,
    pub handle: Handle,
}

/// Polls `is_done` until it returns true or the deadline passes. Returns its last result.
fn poll_until(deadline: Instant, is_done: impl Fn() -> bool) -> bool {
    loop {
        if is_done() {
            return true;
        }
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns true if the node has responded to the leader after `since`.
fn has_responded(node: &MemberState, since: Instant) -> bool {
    node.is_here
        || node
            .silent_ms
            .is_some_and(|ms| u128::from(ms) < since.elapsed().as_millis())
}

/// Asks a member for its own state. Returns `None` if it does not answer.
async fn fetch_report(peers: Peers, member: MemberState) -> Option<MemberState> {
    let peer = peers.at(member.id, &member.address).ok()?;
    let view = peer.nodes(PEER_TIMEOUT).await.ok()?;
    own_row(&view).cloned()
}

fn no_such_node(id: u64) -> StoreError {
    misconfigured(format!("the cluster has no node {id}: see maniac_cluster"))
}

/// Waits for the outcome of a change, which continues if the wait is cancelled.
pub(crate) fn await_change(
    runtime: &Handle,
    should_continue: ShouldContinue<'_>,
    change: impl Future<Output = Result<(), Status>> + Send + 'static,
) -> Result<(), StoreError> {
    let (sender, outcome) = mpsc::channel();
    drop(runtime.spawn(async move { sender.send(change.await).is_ok() }));
    let deadline = Instant::now() + MEMBERSHIP_TIMEOUT;
    loop {
        match outcome.recv_timeout(POLL_INTERVAL) {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(status)) if status.code() == Code::InvalidArgument => {
                return Err(misconfigured(status.message()));
            }
            Ok(Err(status)) => return Err(cluster_error(status.message())),
            Err(RecvTimeoutError::Disconnected) => {
                return Err(cluster_error("the node has stopped"));
            }
            Err(RecvTimeoutError::Timeout) => {
                if !should_continue() || Instant::now() >= deadline {
                    return Err(cluster_error(
                        "no majority has confirmed the change yet: check maniac_cluster for the outcome",
                    ));
                }
            }
        }
    }
}

impl Admin {
    /// Applies a change on the leader, which may be another node.
    pub(crate) fn submit(
        &self,
        change: &ChangeRequest,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), StoreError> {
        self.wait_for_leader();
        let (leader, address) = self
            .proposer
            .leader()
            .ok_or_else(|| cluster_error(NO_LEADER))?;
        if leader == self.config.id {
            return self.apply(change, should_continue);
        }
        let peers = self.proposer.peers.clone();
        let change = change.clone();
        await_change(&self.handle, should_continue, async move {
            peers.at(leader, &address)?.change(change).await
        })
    }

    /// If this node leads, transfers the leadership to the healthy voter that answers first.
    pub(crate) fn resign(&self) {
        if !self.proposer.leads() {
            return;
        }
        let followers = self
            .nodes()
            .into_iter()
            .filter(|node| node.role == "follower");
        let id_if_healthy = |member| {
            let peers = self.proposer.peers.clone();
            async move {
                let report = fetch_report(peers, member).await?;
                report.problem.is_none().then_some(report.id)
            }
        };
        let answers = FuturesUnordered::from_iter(followers.map(id_if_healthy));
        let first_healthy = async move { answers.filter_map(ready).next().await };
        if let Ok(Some(to)) = wait(&self.handle, first_healthy) {
            self.try_transfer(to);
        }
    }

    /// Transfers the leadership if this node has it, and only logs a failure.
    pub(crate) fn try_transfer(&self, to: u64) {
        let deadline = Instant::now() + 2 * self.config.timeout();
        if let Err(error) = self.transfer_leader(to, &|| Instant::now() < deadline) {
            tracing::warn!(%error, "the transfer is not confirmed");
        }
    }

    pub(crate) fn is_only_voter(&self) -> bool {
        self.voters() == BTreeSet::from([self.config.id])
    }

    fn nodes(&self) -> Vec<MemberState> {
        self.proposer.nodes()
    }

    fn leader(&self) -> Option<u64> {
        self.proposer.leader().map(|(id, _)| id)
    }

    /// Waits until a leader is known, for at most the commit timeout.
    fn wait_for_leader(&self) {
        poll_until(Instant::now() + self.config.timeout(), || {
            self.leader().is_some()
        });
    }

    fn check_leads(&self) -> Result<(), StoreError> {
        // A node that has just started is about to be elected, so give it time.
        self.wait_for_leader();
        match self.leader() {
            Some(leader) if leader == self.config.id => Ok(()),
            Some(leader) => Err(cluster_error(format!(
                "node {leader} leads the cluster now: try again"
            ))),
            None => Err(cluster_error(NO_LEADER)),
        }
    }

    /// Returns the voters as they will be after any membership change in progress.
    fn voters(&self) -> BTreeSet<u64> {
        let members = self
            .proposer
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        members
            .get_joint_config()
            .last()
            .cloned()
            .unwrap_or_default()
    }

    /// Fails unless a majority of `voters` responds. A new membership takes effect as soon as it is
    /// appended, so without that majority the cluster would be stuck.
    fn check_quorum(&self, voters: &BTreeSet<u64>) -> Result<(), StoreError> {
        self.check_leads()?;
        let started = Instant::now();
        let silent_voters = || {
            let nodes = self
                .nodes()
                .into_iter()
                .filter(|node| voters.contains(&node.id));
            nodes
                .filter(|node| !has_responded(node, started))
                .map(|node| node.id.to_string())
                .collect::<Vec<_>>()
        };
        let deadline = started + self.config.timeout().max(PEER_TIMEOUT);
        let has_majority = || silent_voters().len() * 2 < voters.len();
        if voters.is_empty() || poll_until(deadline, has_majority) {
            return Ok(());
        }
        let silent = silent_voters().join(", ");
        Err(cluster_error(format!(
            "no majority would be left, since node {silent} does not answer: start or remove that node first"
        )))
    }

    /// Runs an administrative change on the leader while proposals are paused.
    fn change<T, E: std::fmt::Display, F: Future<Output = Result<T, E>> + Send + 'static>(
        &self,
        should_continue: ShouldContinue<'_>,
        change: impl FnOnce(Raft) -> F,
    ) -> Result<(), StoreError> {
        self.check_leads()?;
        let proposer = self.proposer.clone();
        let change = change(self.proposer.raft.clone());
        await_change(&self.handle, should_continue, async move {
            let _paused = proposer
                .proposals
                .pause()
                .await
                .ok_or_else(|| Status::unavailable(NO_LEADER))?;
            match change.await {
                Ok(_) => Ok(()),
                Err(error) => Err(Status::unavailable(error.to_string())),
            }
        })
    }

    /// Changes the membership or the leader. Fails unless this node leads.
    pub(crate) fn apply(
        &self,
        change: &ChangeRequest,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), StoreError> {
        let node = &change.node;
        let record = &MemberRecord {
            address: change.address.clone(),
            name: change.name.clone(),
        };
        let kind = ChangeKind::try_from(change.kind)
            .map_err(|_| misconfigured("the node does not know this change"))?;
        match kind {
            ChangeKind::AddVoter => self.add_voter(*node, record, should_continue),
            ChangeKind::AddLearner => self.add_learner(*node, record, should_continue),
            ChangeKind::Admit => self.admit(*node, record, should_continue),
            ChangeKind::Update => self.update(*node, record, should_continue),
            ChangeKind::Promote => self.promote(*node, should_continue),
            ChangeKind::Remove => self.remove(*node, should_continue),
            ChangeKind::TransferLeader => self.transfer_leader(*node, should_continue),
        }
    }

    /// Checks that node `id` of this cluster responds at `address`.
    fn probe(&self, id: u64, address: &str) -> Result<(), StoreError> {
        let peers = self.proposer.peers.clone();
        let owned_address = address.to_owned();
        let request = async move { peers.at(id, &owned_address)?.identity(PEER_TIMEOUT).await };
        wait(&self.handle, request)?.map_err(|status| {
            cluster_error(format!(
                "node {id} can't be reached at {address}: {}",
                status.message()
            ))
        })?;
        Ok(())
    }

    /// Makes a new node a voter, in place of those that had its name before.
    fn admit(
        &self,
        id: u64,
        record: &MemberRecord,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), StoreError> {
        self.check_leads()?;
        if self.voters().contains(&id) {
            // The node already votes. It is admitted once that membership is committed, and the
            // index after the membership's entry equals that entry's version.
            let promotion = self
                .proposer
                .raft
                .metrics()
                .borrow_watched()
                .membership_config
                .log_id()
                .next_index();
            if self.proposer.store.head().0 < promotion {
                return Err(cluster_error("the promotion is not committed yet"));
            }
            return Ok(());
        }

        // A member that an earlier release has added may have only its address.
        let is_predecessor = |node: &MemberState| match &node.name {
            _ if node.id == id => false,
            Some(_) => node.name == record.name,
            None => node.address == record.address,
        };
        self.probe(id, &record.address)?;
        for node in self.nodes().into_iter().filter(is_predecessor) {
            self.check_gone(node.id)?;
            self.remove(node.id, should_continue)?;
        }
        self.add_voter(id, record, should_continue)
    }

    /// Fails if a member answers at its recorded address, and so must not be replaced.
    fn check_gone(&self, id: u64) -> Result<(), StoreError> {
        match self.proposer.record_of(id) {
            Some(MemberRecord { address, .. }) if self.probe(id, &address).is_ok() => {
                Err(cluster_error(format!(
                    "node {id} is this member, and still answers at {address}"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Records the new address or the first name of a member.
    ///
    /// # Errors
    /// `BadNode` if it is no member. `Cluster` if this node is not the leader, or the member does
    /// not answer at the new address.
    fn update(
        &self,
        id: u64,
        record: &MemberRecord,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), StoreError> {
        self.check_leads()?;
        let Some(recorded) = self.proposer.record_of(id) else {
            return Err(no_such_node(id));
        };
        if recorded == *record {
            return Ok(());
        }
        if id != self.config.id {
            self.probe(id, &record.address)?;
        }
        let change = ChangeMembers::SetNodes(BTreeMap::from([(id, record.clone())]));
        self.change(should_continue, |raft| async move {
            // `true` would keep removed voters as learners, and this change removes none.
            raft.change_membership(change, true).await
        })
    }

    /// Adds a running node as a learner, and promotes it once it has caught up. After an error it
    /// may remain a learner.
    fn add_voter(
        &self,
        id: u64,
        record: &MemberRecord,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), StoreError> {
        self.add_learner(id, record, should_continue)?;
        self.promote(id, should_continue)
    }

    /// Adds a running node as a learner and waits for it to catch up.
    ///
    /// # Errors
    /// `BadNode` if the id has another address. `Cluster` if this node is not the leader, the new
    /// node is unreachable, or the wait is cancelled or times out; it may then remain a learner.
    fn add_learner(
        &self,
        id: u64,
        record: &MemberRecord,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), StoreError> {
        let head = self.proposer.store.head();
        if let Some(member) = self
            .nodes()
            .iter()
            .find(|node| node.id == id && node.address != record.address)
        {
            let registered = &member.address;
            return Err(misconfigured(format!(
                "node {id} is at {registered}: to move it, start it at its new address, with a running member as \"join\""
            )));
        }

        self.check_leads()?;
        self.probe(id, &record.address)?;
        // This node may just have been restarted at another address, which the new one must learn.
        if let Some(wanted) = &self.proposer.health.wanted_record {
            self.update(self.config.id, wanted, should_continue)?;
        }
        let record = record.clone();
        self.change(should_continue, |raft| async move {
            // `false` does not wait for the learner, which is done below with cancellation.
            raft.add_learner(id, record, false).await
        })?;

        let has_caught_up = || {
            !self
                .nodes()
                .iter()
                .any(|node| node.id == id && node.version < Some(head.0))
        };
        poll_until(Instant::now() + MEMBERSHIP_TIMEOUT, || {
            has_caught_up() || !should_continue() || !self.proposer.leads()
        });
        if !has_caught_up() {
            return Err(cluster_error(format!(
                "node {id} has not caught up yet; promote it when it has"
            )));
        }
        Ok(())
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    /// `Cluster` if this node is not the leader or the new voters have no reachable majority. After
    /// a cancellation or a timeout, the change may still take effect.
    fn promote(&self, id: u64, should_continue: ShouldContinue<'_>) -> Result<(), StoreError> {
        // If the node is unknown, openraft reports that.
        if self.nodes().iter().any(|node| node.id == id) {
            self.check_quorum(&self.voters().into_iter().chain([id]).collect())?;
        }
        let change = ChangeMembers::AddVoterIds([id].into());
        self.change(should_continue, |raft| async move {
            // `true` would keep removed voters as learners, and this change removes none.
            raft.change_membership(change, true).await
        })
    }

    /// Removes a voter or a learner from the cluster.
    ///
    /// # Errors
    /// `BadNode` if there is no such node; otherwise as for `promote`.
    fn remove(&self, id: u64, should_continue: ShouldContinue<'_>) -> Result<(), StoreError> {
        let mut voters = self.voters();
        if !self.nodes().iter().any(|node| node.id == id) {
            return Err(no_such_node(id));
        }
        let change = if voters.remove(&id) {
            self.check_quorum(&voters)?;
            ChangeMembers::RemoveVoters([id].into())
        } else {
            ChangeMembers::RemoveNodes([id].into())
        };
        self.change(should_continue, |raft| async move {
            // `false` removes a voter entirely, instead of keeping it as a learner.
            raft.change_membership(change, false).await
        })
    }

    /// Asks a member whether it is fit. Its answer to the last probe may be outdated or missing.
    fn confirms_fitness(&self, member: MemberState) -> bool {
        let request = fetch_report(self.proposer.peers.clone(), member);
        let report = wait(&self.handle, request).ok().flatten();
        report.is_some_and(|report| report.unfitness.is_none())
    }

    /// Transfers leadership to node `to` and waits until it is elected.
    ///
    /// # Errors
    /// `BadNode` if it is not a voter. `Cluster` if this node is not the leader, or the other is
    /// unfit, unreachable, lagging or not elected in time. In the last case it may still be
    /// elected.
    fn transfer_leader(
        &self,
        to: u64,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), StoreError> {
        if !self.voters().contains(&to) {
            return Err(misconfigured(format!(
                "node {to} is not a voter: see maniac_cluster"
            )));
        }
        // After a transfer to itself, openraft would refuse entries until another node is elected.
        // Only confirm that this node leads.
        if to == self.config.id {
            return self.change(should_continue, |_| async { Ok::<_, StoreError>(()) });
        }

        // Wait until the successor answers, is fit, and has everything that is committed.
        self.check_leads()?;
        let started = Instant::now();
        let head = Some(self.proposer.store.head().0);
        let is_ready = |node: &MemberState| {
            node.id == to && has_responded(node, started) && node.version >= head
        };
        let deadline = started + self.config.timeout().max(PEER_TIMEOUT);
        let can_lead = || {
            let successor = self.nodes().into_iter().find(is_ready);
            successor.is_some_and(|successor| self.confirms_fitness(successor))
        };
        if !poll_until(deadline, can_lead) {
            let report = self.proposer.reachability.report_of(to);
            return Err(cluster_error(
                match report.and_then(|report| report.unfitness) {
                    Some(reason) => format!("node {to} is unfit to lead, and reports: {reason}"),
                    None => {
                        format!("node {to} does not answer, or is far behind: see maniac_cluster")
                    }
                },
            ));
        }

        tracing::info!(node = self.config.id, to, "transferring leadership");
        // A transaction that is open during the election could conflict with one that starts after
        // it, so hold all write leases until the transfer has ended.
        let leasing = self.leasing.clone();
        let _leases = wait(&self.handle, async move { leasing.drain().await })?;
        self.change(should_continue, |raft| async move {
            raft.trigger().transfer_leader(to).await
        })?;

        let deadline = Instant::now() + self.config.timeout();
        if poll_until(deadline, || self.leader() == Some(to)) {
            Ok(())
        } else {
            Err(cluster_error(format!(
                "node {to} has not been elected yet: check maniac_cluster for the outcome"
            )))
        }
    }
}
