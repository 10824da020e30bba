//! Elects the writer among the replicas of a mirror whose lake has its catalog in PostgreSQL.
//!
//! See docs/design/replicas.md.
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

pub use heartbeat::{Condition, JoinMode, Member, Replica, Seat};
pub(crate) use membership::FollowedDefinition;
pub use membership::ReplicaRole;
