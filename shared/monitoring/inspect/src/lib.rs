//! Reads the system tables of an open store for monitoring, in either extension.

#![warn(missing_docs)]

mod cluster;
mod metrics;
mod tables;
mod write_locks;

pub use cluster::{CLUSTER, cluster};
pub use metrics::{METRICS, metrics};
pub use tables::StoreTables;
pub use write_locks::{WRITE_LOCKS, write_locks};
