//! Raft clusters.

mod all_features;
mod cluster_faults;
mod cluster_mirrors;
mod cluster_mistakes;
mod cluster_operations;
mod cluster_recovery;
mod cluster_synchronous;
mod cluster_truncations;
mod cluster_writers;
mod clusters;
