//! Uploads new log entries and checkpoints to object storage, and maintains the bucket.

pub(crate) mod background;
pub(crate) mod checkpoint;
mod compaction;
pub(crate) mod divergence;
pub(crate) mod garbage;
pub(crate) mod histories;
pub(crate) mod lease;
mod lease_file;
pub(crate) mod local_file;
mod local_slice;
pub(crate) mod ownership;
#[cfg(test)]
mod ownership_tests;
mod plan;
pub(crate) mod rebase;
pub(crate) mod uploader;
pub(crate) mod verify;
mod watcher;
pub(crate) mod worker;
pub(crate) mod writer;
