//! openraft's storage traits, implemented on a store's own log and checkpoints.

pub(crate) mod appender;
pub(crate) mod log_store;
pub(crate) mod point;
pub(crate) mod reader;
pub(crate) mod state_machine;
pub(crate) mod watchers;
pub(crate) mod worker;
