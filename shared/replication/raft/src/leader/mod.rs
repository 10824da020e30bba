//! The leader's write path: write leases, proposals, and appending ahead of Raft.

pub mod lease;
pub mod lease_cache;
pub mod proposals;
