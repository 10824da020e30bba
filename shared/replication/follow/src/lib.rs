//! Records the transactions of a plain SQLite file as versions of a store.
//!
//! ```text
//!   inotify ──Watcher──> FileEvents ─┬─> WalReader ──────┐
//!                                    └─> RollbackReader ─┴─> Recorder ──> the store's main branch
//! ```
//!
//! The crate opens the application's files read-only, never locks the database file, and needs no
//! SQLite library. The layouts and locks are those of <https://sqlite.org/fileformat.html> and
//! <https://sqlite.org/walformat.html>. docs/design/capture.md#the-wal explains the protocol.
//!
//! Start from [`open_store`] and [`FileCapture`], which follows a file in the background. Another
//! process waits for it with [`prove_current`], and [`capture()`] reports its state. The crate
//! records pages only. It leaves committing them to `maniac-connection`, and storing them to
//! `maniac-store`.
//!
//! # Terms
//! - A *capture* follows an application's plain SQLite file, and records its commits in a store.
//!   See [`FileCapture`].
//! - A *reader* does that for one journal mode, and is polled whenever the files may have changed.
//! - A *comparison* reads all pages of the file, and commits those that differ from the store as
//!   one version. That version is a *resync* if it may contain several commits.
//! - A *gap* means that commits may have been missed, so another comparison must follow.
//!
//! # Example
//! ```no_run
//! use std::path::Path;
//! use std::time::Duration;
//!
//! use maniac_follow::{FileCapture, FollowError, OtherContent, default_store, open_store};
//! use maniac_store::KeyChoice;
//!
//! // An application, in any process, writes this file with an ordinary SQLite.
//! let file = Path::new("app.db");
//! let store = open_store(file, &default_store(file), &KeyChoice::None)?;
//! let capture = FileCapture::start(&store, file, OtherContent::Refuse)?;
//! capture.catch_up(Duration::from_secs(60), &mut |_phase, _bytes| true)?;
//! println!("the store is at version {}", store.head());
//! # Ok::<(), FollowError>(())
//! ```

#![warn(missing_docs)]

mod audit;
mod capture;
mod corruption;
mod earlier_version;
mod error;
mod files;
mod fingerprint;
mod heartbeat;
mod location;
mod page_links;
mod poll;
mod proof;
mod recorder;
mod relation;
mod resume;
mod rollback;
mod scheduler;
mod session;
mod status_file;
mod structure;
#[cfg(test)]
mod tests;
mod wal;
mod worker;

pub use audit::first_difference;
pub use capture::{FileCapture, OtherContent, default_store, is_plain_file, open_store, unfollow};
pub use earlier_version::equal_version;
pub use error::FollowError;
pub use fingerprint::FileFingerprint;
pub use proof::prove_current;
pub use relation::{CAPTURE, capture};
pub use status_file::Phase;
