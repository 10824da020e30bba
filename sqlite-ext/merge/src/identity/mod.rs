//! Finds out which rows of two branches are the same, where their integer ids do not tell.
//!
//! ```text
//!   ledger: the ids that merges have changed ─┐
//!   the log: deletions, undos and resets ─────┴─ trace: a base row's id on each side
//!
//!   alignment: one id for each row ── relocation: SQL that moves rows and their references
//!   same_rows: one id for two inserts that are one row
//!   returns: the deleted rows that a push brings back
//!   reuse: conflicts in the tables whose ids must not change
//!   restoration: the records of an undo or a reset that outlive the log
//!   pruned: conflicts where the log no longer shows whether an id was reused
//! ```
//!
//! See docs/design/merges.md#row-identity.
//!
//! An *id* is the value of an INTEGER PRIMARY KEY, and a row *moves* if a merge or an undo gives it
//! another. A parameter named `any_snapshot` only gives access to the store and its history.

pub(crate) mod alignment;
mod fate;
pub(crate) mod history;
pub(crate) mod ids;
pub(crate) mod ledger;
pub(crate) mod pruned;
pub(crate) mod relocation;
pub(crate) mod restoration;
pub(crate) mod returns;
pub(crate) mod reuse;
pub(crate) mod same_rows;
pub(crate) mod trace;
