//! Merges, reverts and pulls into a branch, and applies changesets to any SQLite database.
//!
//! ```text
//!   merge, revert, pull ── three snapshots ── planner ── MergePlan ─┐
//!   apply ──────────────── a changeset ─────────────────────────────┴─ SQL on a connection
//! ```
//!
//! `planner` reads only snapshots, and `apply` writes only through SQL. Conflicts are results and
//! not errors, so that the caller can list them.
//!
//! # Where to start
//!
//! - [`merge()`] merges a source into a branch. It takes [`Options`], whose [`Policy`] decides
//!   conflicts, and returns [`Merged`], which lists each [`Conflict`].
//! - [`revert`] undoes earlier commits, and [`reset()`] returns a branch to another version.
//! - [`pull`], [`push`] and [`sync`] synchronize a clone with its origin.
//! - [`apply()`] applies a changeset to a database that need not be a store.
//! - [`declare_rule`] stores a merge rule, and [`sync_check()`] suggests rules for a schema.
//!
//! These functions need SQLite as their host. `docs/design/merges.md` explains the design.
//!
//! # Terms
//!
//! - A merge has two *sides*. *Ours*, or *here*, is the branch or database that is merged into.
//!   *Theirs*, or *there*, is the source. The *base*, or *ancestor*, is the version from which both
//!   descend. These are the merge's *three versions*.
//! - An *undo* is planned as a merge. Its base is the version after the mistake, theirs is the
//!   version before it, and ours is the current one. So their changes are those that it makes.
//! - A *refusal* is a conflict that no [`Policy`] resolves.
//! - To *renumber* a row is to give it a new id, because both sides have inserted a row under its
//!   old one. The *keeper* is the side whose rows keep their ids, and the *mover* is the other one.
//! - A *draft* is a private, edited copy of a snapshot, which is never committed.
//! - A version is *pruned* once the store no longer keeps it.
//! - An *upgrade* is the application's migration to a new schema version.
//! - The *origin* is the shared history that clones push to and pull from. The *tracking branch*,
//!   `maniac/origin`, is a clone's copy of it.
//! - A *local* table has the merge rule 'local'. Its rows are not merged, and stay in their clone.
//! - A *followed file* is an application's ordinary SQLite file, whose commits a store records on
//!   its branch `main`.
//! - A changeset encodes a row as a [`Record`](maniac_changeset::Record). In an update, the
//!   unchanged fields are *undefined*.
//!
//! # What other crates do
//!
//! `maniac_store` keeps the branches and finds their merge bases, `maniac_history` and
//! `maniac_diff` compute the differences between snapshots, and `maniac_sync` transfers commits
//! to and from an origin. The SQL functions that call this crate are not defined here.

#![warn(missing_docs)]

mod apply;
mod bookkeeping;
mod check;
mod clones;
mod column_names;
mod conflict;
mod constraints;
mod counters;
mod declare;
mod error;
mod expressions;
mod fast_forward;
mod identity;
mod key_filter;
mod local_rows;
mod matching;
mod merge;
mod names;
mod number;
mod options;
mod outcome;
mod planner;
mod polymorphic;
mod remedy;
mod reset;
mod rules;
mod schema_cache;
mod schema_version;
mod sides;
mod spool;
mod three_way;
mod trigger;
mod undo;
mod upgrade;
mod virtual_base;
mod virtual_tables;

pub use apply::changeset::apply;
pub use clones::pull::{pull, push, sync};
pub use clones::sync_check::{SyncWarning, sync_check};
pub use conflict::{Conflict, Kind, Policy, Resolution};
pub use declare::declare_rule;
pub use error::MergeError;
pub use local_rows::divergence;
pub use merge::{merge, merge_diff};
pub use options::Options;
pub use outcome::{Applied, Merged};
pub use planner::Renumbered;
pub use reset::reset;
pub use undo::file::writable_file;
pub use undo::request::{Undo, revert};

#[cfg(test)]
mod tests;
