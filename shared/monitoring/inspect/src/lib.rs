//! Reads the system tables of an open store for monitoring, in either extension.
//!
//! [`StoreTables`] answers the queries of `maniac-monitor` from a store in this process. The other
//! items declare and fill three tables that both extensions offer: `maniac_cluster`,
//! `maniac_write_locks` and `maniac_metrics`.
//!
//! The other system tables are defined in `maniac-history` and `maniac-follow`. Deriving metrics
//! and health from the rows is left to `maniac-monitor`.

#![warn(missing_docs)]

mod cluster;
mod metrics;
mod tables;
mod write_locks;

pub use cluster::{CLUSTER, cluster};
pub use metrics::{METRICS, metrics};
pub use tables::StoreTables;
pub use write_locks::{WRITE_LOCKS, write_locks};
