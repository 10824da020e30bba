//! Writes, compacts, rebases and prunes checkpoints.

pub mod checkpointer;
pub mod compaction;
pub mod dictionary;
pub mod gc;
pub mod pack_numbers;
pub mod pruner;
pub mod rebase;
pub mod references;
pub(crate) mod usage;
