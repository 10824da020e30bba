//! Replicates a store with Raft. The store's own log is the Raft log, and readers see exactly the
//! committed entries. See docs/design/cluster.md#raft-on-the-stores-log.
//!
//! ```text
//!   writers on the leader ───────────────> LeaderAppender ──> log
//!   openraft ──append──> LogStore ───────> LeaderAppender ──> log, group fsync
//!            ──vote────> LogStore ───────> the file RAFT
//!            ──apply───> StateMachine ───> HEAD: the entries become visible
//! ```
//!
//! # Where to start
//!
//! - [`create`] founds a cluster, and [`start()`] runs a node of one. Both take a [`Config`].
//! - [`attach`] routes a process's commits to the node, which another process may run.
//! - [`nodes`] lists the members, and [`change`] changes the membership or the leader.
//! - [`open_read_replica`] opens a local copy of the cluster that a [`ClusterUrl`] names.
//!
//! The consensus algorithm is openraft's. The log's files belong to `maniac-log`, and branches and
//! checkpoints to `maniac-store`.
//!
//! # Terms
//!
//! - A *voter* counts towards the quorum, and a *learner* only receives entries. *Joint consensus*
//!   is the phase of a membership change that has both the old and the new voters.
//! - The *seed* is the one member whose store may already have data when the cluster is founded.
//! - The *node lock* admits one process at a time to run a store's node. A *standby* is a process
//!   that waits for it.
//! - A *write lease* is the leader's permission for one node at a time to write a branch.
//! - An entry is *written* once it is in the local log, and *decided* once Raft has committed it or
//!   the attempt has failed. It is *in doubt* if the attempt has failed, but it may still be
//!   committed.
//! - An entry is *acknowledged early*, or *pending*, if its writer continues before the commit:
//!   with `Durability::Off` once the leader has written it, and with `Normal` once a majority has.
//! - An entry is *bound* to a term if it builds on an uncommitted entry of that term. Otherwise it
//!   is proposed with the term 0.
//! - A *receipt* is a follower's report that it has written an entry, which it may not have synced.
//! - A node is *current* if a leader with a quorum has recently confirmed its version.
//! - To *purge* an entry is to make it unavailable to Raft. The *purge point* is the last such
//!   entry.
//! - A Raft *snapshot* is a checkpoint of the store.
//!
//! The entry at Raft's index `i` has the version `i + 1`.
//!
//! # Modules
//!
//! `storage` implements openraft's storage traits, `leader` is the write path, and `transport` is
//! the gRPC layer. [`start()`] assembles them on a private runtime. [`Node`], [`LogStore`] and the
//! other parts are exported so that tests can assemble them in a simulation.

#![warn(missing_docs)]

mod admin;
mod admission;
mod bootstrap;
mod client;
mod config;
mod copy_check;
mod election;
mod fitness;
mod health;
mod health_checks;
mod join;
mod leader;
mod location;
mod member;
mod membership;
mod node;
mod node_file;
mod preference;
mod progress;
mod purge;
mod read_replica;
mod runtime;
mod start;
mod storage;
mod transport;
mod types;

pub use admin::ShouldContinue;
pub use client::{attach, change, is_node, lock_holders, node_named, nodes};
pub use config::Config;
pub use election::{seek_reelection, vote};
pub use leader::proposals::Proposals;
pub use location::ClusterUrl;
pub use member::{is_started, stop};
pub use membership::MemberRecord;
pub use node::{Node, base_config};
pub use read_replica::{ReplicaStart, open_read_replica};
pub use start::{create, start};
pub use storage::appender::LeaderAppender;
pub use storage::log_store::LogStore;
pub use storage::state_machine::{SnapshotBuilder, SnapshotData, StateMachine};
pub use storage::worker::{Job, Worker, WorkerThread};
pub use transport::{ChangeKind, MemberState, fuzz_messages};
pub use types::{Payload, TypeConfig};
