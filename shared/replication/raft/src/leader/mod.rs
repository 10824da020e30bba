//! The leader's write path: write leases, proposals, and appending ahead of Raft.

pub(crate) mod lease;
pub(crate) mod lease_cache;
pub(crate) mod proposals;
