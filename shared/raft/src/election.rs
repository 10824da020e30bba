//! How a leader whose process has died gets the lead back without waiting for an election timeout.
//!
//! It must not go on in its term (see `safe_settings`), so it asks for the next one at once. That
//! disturbs nobody: any later leader has that term already, or a greater one.

use openraft::Raft;
use openraft::async_runtime::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};

use crate::machine::Machine;
use crate::node::Node;
use crate::types::Types;

/// Begins an election if the node has led when it last ran. To be called before it gets any message.
pub async fn stand_again<R: AsyncRuntime>(
    node: &Node,
    raft: &Raft<Types<R>, Machine<R>>,
) -> Result<(), Fatal<Types<R>>> {
    match node.state().vote {
        Some(vote) if vote.elected && vote.node == *raft.node_id() => raft.trigger().elect(false).await,
        _ => Ok(()),
    }
}

/// Answers a candidate. A node that has lately heard from its leader votes for nobody, unless that is the one who asks.
pub async fn vote<R: AsyncRuntime>(
    raft: &Raft<Types<R>, Machine<R>>,
    mut request: VoteRequest<Types<R>>,
) -> Result<VoteResponse<Types<R>>, RaftError<Types<R>>> {
    let leader = raft.metrics().borrow_watched().current_leader;
    request.leadership_transfer |= leader == Some(request.vote.leader_id.voted_for);
    raft.vote(request).await
}
