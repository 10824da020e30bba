//! The store's side of replication to buckets and cluster nodes.

pub mod install;
pub mod partial;
pub mod source;
pub mod target;
