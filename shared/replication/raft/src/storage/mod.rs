//! openraft's storage traits, implemented on a store's own log and checkpoints.

pub mod appender;
pub mod log_store;
pub mod point;
pub mod reader;
pub mod state_machine;
pub mod watchers;
pub mod worker;
