//! Continuous backup of a store to object storage, restores from there, and read replicas.
//!
//! ```text
//!   store ──upload──> bucket ──restore──> new store or read replica (pages cached on demand)
//!                       └ root ──> index ──> log pieces, manifests, packs
//! ```
//!
//! The objects hold the bytes of the store's files, compressed where that pays, so an encrypted
//! store stays encrypted. Only the root and the lease are ever modified. Store files are accessed
//! through [`maniac_disk::Disk`], which lets tests simulate crashes.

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
    adopt, collect_garbage, connect, disconnect, finish, replace_history, resume,
    transfer_progress, verify, wait,
};
pub use upload::divergence::{Comparison, compare, is_last_writer, is_writer, upload_diverged};
pub use upload::garbage::BucketGarbage;
pub use upload::histories::{History, HistoryKind, acknowledge_diverged, histories};
pub use upload::lease::{Lease, LeaseStatus};
pub use upload::ownership::{LeaseState, RootState};
pub use upload::verify::{Depth, Verification};
