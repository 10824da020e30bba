//! The commit path: write locks, transactions, conflict checks and appends.

pub mod appender;
pub mod bulk;
pub mod clock;
pub mod cluster_appender;
pub mod encode;
pub mod holders;
pub mod id;
pub mod lease_wait;
pub mod pending;
pub mod request;
mod time_slice;
pub mod transaction;
pub mod write_lock;
pub mod write_queue;
