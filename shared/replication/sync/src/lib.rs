//! Clones, fetches and pushes the main branch through a bucket or a folder, without a server.
//!
//! ```text
//!   origin (a bucket)     commits/1   commits/2   commits/3      each created once, conditionally
//!                             │ fetch     │           ↑ push
//!   maniac/origin          ───●───────────●───────────●──        the same pages on every clone
//!                              \\           \\ merge   / fast-forward
//!   main                    ────●────○──────●────○──●────        ○: local commits
//! ```
//!
//! This crate moves pages. Merging the tracking branch into `main` needs SQL, and is the task of
//! `maniac-merge`. See docs/design/merges.md#clones.
//!
//! An [`OriginLocation`] names a bucket or a folder, and [`clone()`] creates a store from it.
//! [`Origin`] fetches and pushes for an existing store, and [`Tracking`] is the state of its
//! tracking branch. Requests to the bucket are left to `maniac-remote`.
//!
//! # Terms
//! - The *origin* is the bucket or folder through which clones exchange numbered commits. A commit
//!   has the pages that differ from its parent.
//! - The *tracking branch* is the local copy of the origin's pages, with one version for each
//!   commit. Its [`Label`](maniac_connection::Label) is that commit's sequence number and id.
//! - The origin's *snapshot* has all pages at one commit, so that a new clone need not fetch the
//!   earlier ones. To *compact* the origin is to write a new one.
//! - A large commit or snapshot has several objects, its *parts*. The last one has the commit's
//!   name, and is written conditionally.
//! - An *upgrade* is a commit that consists of an upgrade of the schema.

#![warn(missing_docs)]

mod budget;
mod clone;
mod error;
mod format;
mod location;
mod objects;
mod origin;
mod snapshots;
mod tracking;

pub use clone::clone;
pub use error::SyncError;
pub use location::OriginLocation;
pub use objects::Progress;
pub use origin::{Origin, Transfer};
pub use tracking::{Divergence, TRACKING_BRANCH, Tracking, is_upgrade};

#[cfg(test)]
mod tests;
