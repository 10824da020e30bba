//! Merges, reverts and pulls into a branch, and applies changesets to any SQLite database.
//!
//! ```text
//!   merge, revert, pull ── three snapshots ── planner ── MergePlan ─┐
//!   apply ──────────────── a changeset ─────────────────────────────┴─ SQL on a connection
//! ```
//!
//! `planner` reads only snapshots, and `apply` writes only through SQL. Conflicts are results and
//! not errors, so that the caller can list them.

#![warn(missing_docs)]

mod apply;
mod bookkeeping;
mod check;
mod conflict;
mod counters;
mod declare;
mod error;
mod fast_forward;
mod identity;
mod key_filter;
mod local_rows;
mod matching;
mod merge;
mod number;
mod options;
mod outcome;
mod planner;
mod pull;
mod reset;
mod review;
mod rules;
mod schema_cache;
mod search;
mod sides;
mod spool;
mod sync_check;
mod trigger;
mod undo;
mod upgrade;
mod virtual_base;

pub use apply::changeset::apply;
pub use conflict::{Conflict, Kind, Policy, Resolution};
pub use declare::declare_rule;
pub use error::MergeError;
pub use local_rows::divergence;
pub use merge::merge;
pub use options::Options;
pub use outcome::{Applied, Merged};
pub use planner::Renumbered;
pub use pull::{pull, push, sync};
pub use reset::reset;
pub use sync_check::{SyncWarning, sync_check};
pub use undo::file::writable_file;
pub use undo::request::{Undo, revert};

#[cfg(test)]
mod tests;
