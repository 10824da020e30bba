//! Elects the writer among the replicas of a mirror whose lake has its catalog in PostgreSQL.
//!
//! A *replica* is one process that has attached the mirror. The *writer* applies commits to the
//! lake, and each *standby* follows the lake. A *lease* says which replica should be the writer. It
//! decides only when a standby takes over: the owner in the state row fences the others.
//!
//! ```text
//!   heartbeat ── renews its row, reads the others ──> maniac_replicas
//!       │ lease_watch: has the writer gone?
//!       v
//!   membership: the role and the lease, for the mirror's workers
//! ```
//!
//! The folder `standby/` has what a mirror does in each role. See docs/design/replicas.md.

mod heartbeat;
mod lease_watch;
mod membership;

pub use heartbeat::{Condition, Member, Patience, Replica, Seat};
pub(crate) use membership::FollowedDefinition;
pub use membership::ReplicaRole;
