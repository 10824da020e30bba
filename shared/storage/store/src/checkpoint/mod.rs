//! Writes, compacts, rebases and prunes checkpoints.

pub mod checkpointer;
pub mod compaction;
pub mod dictionary;
pub mod eraser;
pub mod gc;
pub mod pack_numbers;
pub mod pruner;
pub mod rebase;
pub mod references;
mod repack;
mod trees;
pub(crate) mod usage;
