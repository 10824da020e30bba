//! Writes, compacts, rebases and prunes checkpoints.

pub(crate) mod checkpointer;
pub(crate) mod compaction;
pub(crate) mod dictionary;
pub(crate) mod eraser;
pub(crate) mod gc;
pub(crate) mod pack_numbers;
pub(crate) mod policy;
pub(crate) mod pruner;
pub(crate) mod rebase;
pub(crate) mod references;
mod repack;
mod trees;
pub(crate) mod usage;
