//! The commit path: write locks, transactions, conflict checks and appends.

pub(crate) mod appender;
pub(crate) mod bulk;
pub(crate) mod clock;
pub(crate) mod cluster_appender;
pub(crate) mod encode;
pub(crate) mod holders;
pub(crate) mod id;
pub(crate) mod lease_wait;
pub(crate) mod pending;
pub(crate) mod request;
mod time_slice;
pub(crate) mod transaction;
pub(crate) mod write_lock;
pub(crate) mod write_queue;
