//! Implements a connection's locks, snapshot, transaction and commit on a store.
//!
//! ```text
//!   host ──lock, read, write, commit──> Database ──> Committer ──> the store's log or cluster
//! ```
//!
//! The crate knows SQLite's lock levels and database header, but not its C API, which is left to
//! the extension. The log and the snapshots belong to `maniac-store`, and the decoding of pages
//! into rows to `maniac-diff`.
//!
//! Start with [`Database`], whose methods are the calls that SQLite makes on a file. Two writers
//! work without a host: [`BranchWriter`] gives a branch other pages in one commit, and
//! [`PageWriter`] records the pages of a followed file. [`export()`] writes a plain SQLite file.
//! [`TemporaryDatabase`] answers the same calls as `Database` for a temporary branch.
//!
//! # Terms
//! - The *host* is the SQLite library that makes the calls on a file.
//! - To *pin* is to choose the snapshot that all reads see until the lock is released.
//! - A version is *published* once it is visible to all readers. Until then it can be *lost*, that
//!   is, truncated from the log after a failed sync or a change of leader. Its number is then
//!   reused.
//! - A *node* is a store that belongs to a cluster.
//! - A *followed file* is a plain SQLite file whose commits the store's main branch records.
//! - A *super-journal* is the file by which SQLite commits several databases atomically.

#![warn(missing_docs)]
mod branch_writer;
pub mod bytes;
mod capture;
mod commit;
mod committer;
mod database;
mod error;
mod export;
mod file_attributes;
mod freshness;
mod group;
mod page_checksum;
mod page_one;
mod page_writer;
mod peers;
mod placeholder;
mod process;
mod reused_ids;
mod snapshot_cache;
mod state;
mod temporary;
mod view;

pub use branch_writer::{BranchWriter, Label, has_same_pages, label_of};
pub use committer::{Committer, StoreCommitter};
pub use database::{Database, Target};
pub use error::ConnectionError;
pub use export::export;
pub use freshness::{LockPurpose, ReadLevel};
pub use page_one::check_is_plain;
pub use page_writer::{PageWriter, VersionKind};
pub use peers::{ConnectionId, Journalled};
pub use process::Process;
pub use reused_ids::{InsertWatch, WriteCounters};
pub use state::Level;
pub use temporary::{TemporaryDatabase, keep_temporary};
