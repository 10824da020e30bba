//! Checkpoints: pages put to rest, and what may go for it.

pub mod auto;
pub mod compression;
pub mod gc;
pub mod prune;
pub mod rebase;
pub mod references;
pub mod uses;
pub mod write;
