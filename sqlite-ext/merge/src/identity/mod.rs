//! Finds out which rows of two branches are the same, where their integer ids do not tell.
//!
//! ```text
//!   ledger: the ids that merges have changed ─┐
//!   the log: deleted rows ────────────────────┴─ trace: a base row's id on each side
//!
//!   alignment: one id for each row ── relocation: SQL that moves rows and their references
//!   reuse: conflicts in the tables whose ids must not change
//!   pruned: conflicts where the log no longer shows whether an id was reused
//! ```
//!
//! See docs/design/merges.md#row-identity.

pub mod alignment;
pub mod ids;
pub mod ledger;
pub mod pruned;
pub mod relocation;
pub mod reuse;
pub mod trace;
