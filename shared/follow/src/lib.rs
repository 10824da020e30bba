//! Records the transactions of a plain SQLite file as versions of a store.
//!
//! ```text
//!   app.db-wal ──WalReader──> FrameQueue ──┐
//!                                          ├──> PageWriter ──> the store's main branch
//!   app.db ──────comparison of all pages ──┘
//! ```
//!
//! The crate opens the application's files read-only, takes only shared locks, and needs no SQLite
//! library. The layouts and locks are those of <https://sqlite.org/fileformat.html> and
//! <https://sqlite.org/walformat.html>. Design note 086 explains the protocol.

#![warn(missing_docs)]

mod comparison;
mod corruption;
mod database_file;
mod error;
mod fingerprint;
mod follower;
mod frame_queue;
mod page_links;
mod recorder;
mod relation;
mod rollback_reader;
mod status_file;
mod structure;
mod wal_file;
mod wal_index;
mod wal_reader;
mod worker;

pub use error::FollowError;
pub use fingerprint::FileFingerprint;
pub use follower::{FileFollower, catch_up, default_store, is_plain_file, open_store, unfollow};
pub use relation::{FOLLOWER, follower};
