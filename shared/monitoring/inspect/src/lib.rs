//! Reads the system tables of an open store for monitoring, in either extension.

#![warn(missing_docs)]

mod cluster;
mod metrics;
mod tables;

pub use cluster::{CLUSTER, cluster};
pub use metrics::{METRICS, metrics};
pub use tables::StoreTables;
