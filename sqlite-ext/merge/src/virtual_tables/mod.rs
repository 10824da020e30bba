//! Locates, reads and updates the content of virtual tables, among them full-text indexes.
//!
//! The planner and `apply` both build on this module, which depends on neither.

pub mod content;
pub mod index_step;
pub mod read;
pub mod replaced;
pub mod search;
pub mod translate;
pub mod triggers;
