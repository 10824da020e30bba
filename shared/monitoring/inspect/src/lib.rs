//! Reads the system tables of an open store for monitoring, in either extension.
//!
//! [`StoreTables`] answers the queries of `maniac-monitor` from a store in this process. The other
//! items declare and fill three tables. Both extensions offer `maniac_metrics`, and only the SQLite
//! extension offers `maniac_cluster` and `maniac_write_locks`.
//!
//! The other tables that the monitor reads are defined in `maniac-history` and `maniac-follow`.
//! Deriving metrics and health from the rows is left to `maniac-monitor`.

#![warn(missing_docs)]

mod cluster;
mod metrics;
mod tables;
mod write_locks;

pub use cluster::{CLUSTER, cluster};
pub use metrics::{METRICS, metrics};
pub use tables::StoreTables;
pub use write_locks::{WRITE_LOCKS, write_locks};
