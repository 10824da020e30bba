//! Reverts versions or merges a branch, in a store or in the file that it follows.
//! See docs/design/merges.md#undo.

pub mod file;
pub mod moved_rows;
pub mod request;
pub mod reused_ids;
mod script;
