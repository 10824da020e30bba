//! From pages that a transaction wrote to entries of the log.

pub mod append;
pub mod entries;
pub mod id;
pub mod spill;
pub mod tail;
pub mod transaction;
pub mod write_queue;
