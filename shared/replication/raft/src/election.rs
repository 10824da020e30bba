//! Elections: logs their outcome, and lets a restarted leader skip the election timeout.
//!
//! A restarted leader must not resume its old term (see `base_config`), so it campaigns for the
//! next term at once. This cannot depose a later leader, whose term is at least as high.

use openraft::async_runtime::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{Raft, ServerState};

use crate::node::Node;
use crate::storage::state_machine::StateMachine;
use crate::types::TypeConfig;

/// Starts an election if the node was the leader when it last ran. Call this before the node
/// receives any message.
///
/// # Errors
/// Fails if Raft has stopped.
pub async fn seek_reelection<R: AsyncRuntime>(
    node: &Node,
    raft: &Raft<TypeConfig<R>, StateMachine<R>>,
) -> Result<(), Fatal<TypeConfig<R>>> {
    let Some(vote) = node.state().vote else {
        return Ok(());
    };
    // An unfit node leaves the election to the others.
    if !raft.runtime_config().is_elect_enabled() {
        return Ok(());
    }
    if vote.elected && vote.node == *raft.node_id() {
        // `false` skips the pre-vote.
        raft.trigger().elect(false).await?;
    }
    Ok(())
}

/// Handles a vote request. A node that has recently heard from its leader refuses all candidates
/// except that leader.
///
/// # Errors
/// Fails if Raft has stopped.
pub async fn vote<R: AsyncRuntime>(
    raft: &Raft<TypeConfig<R>, StateMachine<R>>,
    mut request: VoteRequest<TypeConfig<R>>,
) -> Result<VoteResponse<TypeConfig<R>>, RaftError<TypeConfig<R>>> {
    let current = raft.metrics().borrow_watched().vote.leader_id;
    // Present the leader's own candidacy as a leadership transfer, which openraft does not refuse.
    if current.voted_for == request.vote.leader_id.voted_for {
        request.leadership_transfer_from = Some(openraft::Vote::new_committed(
            current.term,
            current.voted_for,
        ));
    }
    raft.vote(request).await
}

/// Logs each change of role, term, leader and membership. Returns when Raft has stopped.
pub(crate) async fn log_state_changes<R: AsyncRuntime>(
    raft: &Raft<TypeConfig<R>, StateMachine<R>>,
) {
    // The full metrics would wake this task on every commit, so watch only the server's.
    let mut metrics = raft.server_metrics();
    let mut last_election = None;
    let mut last_members = None;
    loop {
        let current = metrics.borrow_watched().clone();
        let node = current.id;
        let members = current.membership_config;
        let role = current.state;
        let term = current.vote.leader_id.term;
        let leader = current.current_leader;
        let election = (role, term, leader);
        if last_election.replace(election) != Some(election) {
            match leader {
                Some(leader) => tracing::info!(node, ?role, term, leader, "leader elected"),
                None if role == ServerState::Candidate => {
                    tracing::info!(node, term, "election started")
                }
                None => tracing::info!(node, ?role, term, "no leader is known"),
            }
        }
        if last_members.as_ref() != Some(&members) {
            tracing::info!(node, members = %members.membership(), "membership changed");
            last_members = Some(members);
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
