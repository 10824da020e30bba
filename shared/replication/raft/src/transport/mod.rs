//! The gRPC transport. raft.proto defines the protocol, and proto.rs is generated from it.
//!
//! ```text
//!   openraft ──Link──────> Peer ── HTTP/2, TLS ──> Service ──> openraft on the other node
//!   commit ──Proposer────> Peer ── HTTP/2, TLS ──> Service ──> Proposer on the leader
//!   local process ───────> Peer ── Unix socket ──> Service ──> Proposer
//!   read replica ────────> Peer ── HTTP/2, TLS ──> Service ──> Feed
//! ```

mod bucket_setting;
mod commit_error;
mod connection;
mod convert;
mod election_hold;
mod feed;
mod fragments;
mod leasing;
mod link;
mod listener;
mod pace;
mod peer;
mod pipeline;
mod proposer;
mod proto;
mod reachability;
mod service;
mod snapshot;
pub mod socket;
#[cfg(test)]
mod tests;
pub mod tls;

pub use bucket_setting::replicate_bucket_setting;
pub use commit_error::{CommitError, NO_LEADER, NO_QUORUM};
pub use convert::fuzz_messages;
pub use leasing::Leasing;
pub use link::Network;
pub use listener::Listener;
pub use pace::BatchPacer;
pub use peer::{Identified, Peer, Peers, identify, unavailable};
pub use proposer::Proposer;
pub use proto::{
    Candidate, ChangeKind, ChangeRequest, FeedMessage, FollowRequest, MemberState, Stage,
};
pub use reachability::Reachability;
pub use service::Service;

use std::time::Duration;

use openraft_rt_tokio::TokioRuntime;

use crate::storage::state_machine::StateMachine;
use crate::types::TypeConfig;

pub type Config = TypeConfig<TokioRuntime>;
pub type Raft = openraft::Raft<Config, StateMachine<TokioRuntime>>;

/// The protocol version. Increase it with any change that an older node could not handle.
pub const PROTOCOL: &str = "6";
/// Larger entries are sent uncompressed, which bounds what a message may decompress to.
const MAX_COMPRESSED: usize = 64 << 20;
/// The limit of a message that is not sent in fragments, and of the compressed entries in any
/// message.
const MAX_MESSAGE: usize = MAX_COMPRESSED + (8 << 20);

/// The HTTP/2 keep-alive interval of an active connection.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that does not respond for this long is considered unreachable.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The keep-alive timeout of a connection on which a ping may queue behind megabytes of data.
const BULK_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the extra time allowed for a large message: its duration at 1 Mbit/s. Several
/// followers may share the leader's link.
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 * 8)
}

/// Names of a request's headers.
mod header {
    pub const PROTOCOL: &str = "maniac-protocol";
    pub const STORE: &str = "maniac-store";
    pub const NODE: &str = "maniac-node";
    /// This header and the next are sent only by nodes.
    pub const CLUSTER: &str = "maniac-cluster";
    pub const SENDER: &str = "maniac-sender";
}
