//! The gRPC transport. raft.proto defines the protocol, and proto.rs is generated from it.
//!
//! ```text
//!   openraft ──Link──────> Peer ── HTTP/2, TLS ──> Service ──> openraft on the other node
//!   commit ──Proposer────> Peer ── HTTP/2, TLS ──> Service ──> Proposer on the leader
//!   local process ───────> Peer ── Unix socket ──> Service ──> Proposer
//!   read replica ────────> Peer ── HTTP/2, TLS ──> Service ──> Feed
//! ```

mod address_book;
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
#[allow(
    unreachable_pub,
    clippy::missing_errors_doc,
    reason = "the code is generated"
)]
mod proto;
mod reachability;
mod service;
mod snapshot;
pub(crate) mod socket;
#[cfg(test)]
mod tests;
pub(crate) mod tls;

pub(crate) use bucket_setting::replicate_bucket_setting;
pub(crate) use commit_error::CommitError;
pub(crate) use commit_error::{NO_LEADER, NO_QUORUM};
pub use convert::fuzz_messages;
pub(crate) use leasing::Leasing;
pub(crate) use link::Network;
pub(crate) use listener::Listener;
pub(crate) use pace::BatchPacer;
pub(crate) use peer::{Confirmation, Identified, Peer, Peers, identify, unavailable};
pub(crate) use proposer::Proposer;
pub(crate) use proto::{Candidate, ChangeRequest, FeedMessage, FollowRequest, Stage};
pub use proto::{ChangeKind, MemberState};
pub(crate) use reachability::{Reachability, own_row};
pub(crate) use service::Service;

use std::time::Duration;

use openraft_rt_tokio::TokioRuntime;

use crate::storage::state_machine::StateMachine;
use crate::types::TypeConfig;

pub(crate) type Config = TypeConfig<TokioRuntime>;
pub(crate) type Raft = openraft::Raft<Config, StateMachine<TokioRuntime>>;

/// The protocol version. Increase it with any change that an older node could not handle.
pub(crate) const PROTOCOL: &str = "7";
/// Larger entries are sent uncompressed, which bounds what a message may decompress to.
const MAX_COMPRESSED: usize = 64 << 20;
/// The limit of a message that is not sent in fragments, and of the compressed entries in any
/// message.
const MAX_MESSAGE: usize = MAX_COMPRESSED + (8 << 20);

/// The HTTP/2 keep-alive interval of an active connection.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that does not respond for this long is considered unreachable.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The keep-alive timeout of a connection on which a ping may queue behind megabytes of data.
const BULK_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the extra time allowed for a large message: its duration at 1 Mbit/s. Several
/// followers may share the leader's link.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 * 8)
}

/// Names of a request's headers.
mod header {
    pub(crate) const PROTOCOL: &str = "maniac-protocol";
    pub(crate) const STORE: &str = "maniac-store";
    pub(crate) const NODE: &str = "maniac-node";
    pub(crate) const CLUSTER: &str = "maniac-cluster";
    /// Only nodes send this header.
    pub(crate) const SENDER: &str = "maniac-sender";
}
