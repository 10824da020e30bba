//! Nodes of a cluster in several processes: gRPC between them, with certificates on both sides.
//!
//! ```text
//!   openraft ──Link──────> Peer ──── HTTP/2, TLS ────> Service ──> openraft of the other node
//!   commit ──Proposer────> Peer ─────────────────────> Service ──> the leader's
//!   of another process ──> Peer ──── Unix socket ────> Service ──> Proposer
//!   Copy ────────────────> Peer ─────────────────────> Service ──> Feed
//! ```
//!
//! Each request says first which protocol it is in, of which store it speaks and which node it is for; one of a node also
//! of which cluster that is. A node that is something else refuses it before it reads on.

mod bucket_setting;
mod checkpoint;
mod election_hold;
mod feed;
mod fragments;
mod lease;
mod link;
mod messages;
mod pace;
mod peer;
mod pipeline;
mod proposer;
mod service;
mod undecided;

pub use bucket_setting::replicate_bucket_setting;
pub use lease::Granted;
pub use link::Network;
pub use messages::{MemberState, News, Since, Stage, read_messages};
pub use pace::Pace;
pub use peer::{Identified, Peer, Peers, identify, unavailable};
pub use proposer::Proposer;
pub use service::Service;
pub use undecided::{NO_MAJORITY, NOBODY_LEADS, Undecided};

use std::time::Duration;

use openraft_rt_tokio::TokioRuntime;

use crate::machine::Machine;
use crate::types::Types;

pub type Config = Types<TokioRuntime>;
pub type Raft = openraft::Raft<Config, Machine<TokioRuntime>>;

/// It rises when an older node could not answer.
pub const PROTOCOL: &str = "5";
/// Larger entries are sent uncompressed, which bounds what a message may decompress to.
const MAX_COMPRESSED: usize = 64 << 20;
/// The limit of a message that is not sent in fragments, and of the compressed entries in any message.
const MOST_MESSAGE: usize = MAX_COMPRESSED + (8 << 20);

/// A connection that is in use is asked so often whether it is there, and ends after so long without an answer.
pub const PING: Duration = Duration::from_secs(1);
pub const SILENCE: Duration = Duration::from_secs(2);

/// Time for a message of so many bytes, beside what an empty one has.
pub fn time_for(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64 >> 20)
}

/// Names of a request's headers.
mod header {
    pub const PROTOCOL: &str = "maniac-protocol";
    pub const STORE: &str = "maniac-store";
    pub const NODE: &str = "maniac-node";
    /// If it is a node that asks: its cluster, and its id.
    pub const CLUSTER: &str = "maniac-cluster";
    pub const SENDER: &str = "maniac-sender";
}

/// What can be asked of a node.
mod path {
    /// A sequence of requests, each of which has an answer.
    pub const APPEND: &str = "/maniac.Node/Append";
    pub const VOTE: &str = "/maniac.Node/Vote";
    pub const PRE_VOTE: &str = "/maniac.Node/PreVote";
    pub const TRANSFER: &str = "/maniac.Node/Transfer";
    pub const CHECKPOINT: &str = "/maniac.Node/Checkpoint";
    pub const PACKS: &str = "/maniac.Node/Packs";
    pub const HOLD: &str = "/maniac.Node/Hold";
    pub const HAS: &str = "/maniac.Node/Has";
    pub const BUCKET: &str = "/maniac.Node/Bucket";
    pub const NODES: &str = "/maniac.Node/Nodes";
    /// Has one answer, and the lease lasts as long as the request.
    pub const LEASE: &str = "/maniac.Node/Lease";
    /// Has a decision for each stage of the entry, as `COMMIT` has.
    pub const PROPOSE: &str = "/maniac.Node/Propose";
    pub const HEAD: &str = "/maniac.Node/Head";
    pub const COMMIT: &str = "/maniac.Node/Commit";
    pub const LEADER_HEAD: &str = "/maniac.Node/LeaderHead";
    /// Has no answer: the connection lasts as long as the process that runs the node.
    pub const ATTEND: &str = "/maniac.Node/Attend";
    /// Has answers without end.
    pub const FOLLOW: &str = "/maniac.Node/Follow";
    pub const IDENTIFY: &str = "/maniac.Node/Identify";
}
