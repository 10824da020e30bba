//! The store's side of replication to buckets and cluster nodes.

pub(crate) mod install;
pub(crate) mod partial;
pub(crate) mod source;
pub(crate) mod target;
