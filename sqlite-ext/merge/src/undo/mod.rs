//! Reverts versions or merges a branch, in a store or in the file that it follows.
//! See docs/design/118-repairing-a-followed-file.md.

pub mod file;
pub mod request;
pub mod reused_ids;
mod script;
