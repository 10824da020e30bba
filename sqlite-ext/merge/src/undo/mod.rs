//! Reverts versions or merges a branch, in a store or in the file that it follows.
//! See docs/design/merges.md#undo.

mod computed;
pub(crate) mod file;
pub(crate) mod moved_rows;
pub(crate) mod repetition;
pub(crate) mod request;
pub(crate) mod reused_ids;
mod script;
