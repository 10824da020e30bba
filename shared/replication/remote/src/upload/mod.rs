//! Uploads new log entries and checkpoints to object storage, and maintains the bucket.

pub mod background;
pub mod checkpoint;
mod compaction;
pub mod divergence;
pub mod garbage;
pub mod histories;
pub mod lease;
mod lease_file;
pub mod local_file;
mod local_piece;
pub mod ownership;
#[cfg(test)]
mod ownership_tests;
mod plan;
pub mod rebase;
pub mod uploader;
pub mod verify;
mod watcher;
pub mod writer;
