//! Continuous backup of a store to object storage, restores from there, and read replicas.
//!
//! ```text
//!   store ──upload──> bucket ──restore──> new store or read replica (pages cached on demand)
//!                       └ root ──> index ──> log slices, manifests, packs
//! ```
//!
//! The objects hold the bytes of the store's files, compressed where that pays, so an encrypted
//! store stays encrypted. Only the root and the lease are ever modified. Store files are accessed
//! through [`maniac_disk::Disk`], which lets tests simulate crashes.
//!
//! # Where to start
//! - [`connect`] gives a store a bucket and starts its uploads, and [`resume`] continues them
//!   after the store is opened again. [`wait`] blocks until a version is in the bucket.
//! - [`restore()`] creates a store from a bucket, and [`replica()`] opens a read-only copy that
//!   follows the bucket.
//! - [`Lease`] makes one instance of a service the owner of a prefix.
//! - [`Bucket`] is the blocking client for object storage that all of these use.
//!
//! The formats of the log, the packs and the manifests belong to `maniac-log` and `maniac-store`.
//! This crate copies their bytes, and never opens a database. The design is described in
//! docs/design/buckets.md.
//!
//! # Terms
//! - A *prefix* is the part of a bucket that holds one store's backup. A [`Bucket`] reaches one.
//! - The *root* is the object that names the rest of the backup. It is replaced by
//!   compare-and-swap.
//! - The *index* is the object that lists the checkpoints and the older log slices.
//! - A *slice* is a byte range of a log segment. See [`maniac_store::LogSlice`].
//! - An *orphan* is an object that was uploaded, but that no root has ever named.
//! - *Garbage* is the index's list of objects that are no longer needed. They are deleted after a
//!   *grace period*, which keeps them for the readers of an earlier root.
//! - A *partial store* was restored *lazily*, without all pages of its checkpoint. It fetches them
//!   when they are read, from the bucket that its file `ORIGIN` names.
//!
//! # Example
//! A directory can serve as a bucket:
//!
//! ```
//! use maniac_remote::{Bucket, folder_url, has_backup};
//!
//! let directory = tempfile::tempdir()?;
//! let bucket = Bucket::open(&folder_url(directory.path()), "")?;
//! let never_cancel = || true;
//! assert!(!has_backup(&bucket, &never_cancel)?);
//!
//! bucket.put("greeting", b"hello".to_vec(), &never_cancel)?;
//! let bytes = bucket.get_range("greeting", 1..4, &never_cancel)?;
//! assert_eq!(&bytes[..], b"ell");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(missing_docs)]

mod archive;
mod cache;
mod client;
mod erase;
mod error;
mod files;
mod format;
mod lock;
mod restore;
#[cfg(test)]
mod simulation_tests;
mod upload;

pub use archive::use_archive;
pub use cache::origin::restored_from;
pub use cache::{Progress, fetch_rest, open_options, set_interrupt_check};
pub use client::bucket::{Bucket, ListedObject, ObjectVersion, ShouldContinue};
pub use client::folder::Folder;
pub use client::location::{asks_for_integrity_check, folder_url};
pub use client::probe::{has_backup, probe};
pub use client::runtime::new_runtime;
pub use erase::erase;
pub use error::RemoteError;
pub use format::DecodeError;
pub use restore::freshness::{Freshness, replica_failure};
pub use restore::replica::replica;
pub use restore::staging::restore;
pub use upload::background::{
    adopt, collect_garbage, connect, disconnect, finish, replace_history, transfer_progress,
    verify, wait,
};
pub use upload::divergence::{Comparison, compare, is_last_writer, is_writer, upload_diverged};
pub use upload::garbage::BucketGarbage;
pub use upload::histories::{History, HistoryKind, acknowledge, histories};
pub use upload::lease::{Lease, LeaseStatus};
pub use upload::ownership::{LeaseState, Milestone, RootState};
pub use upload::verify::{Depth, Verification};
pub use upload::worker::resume;
