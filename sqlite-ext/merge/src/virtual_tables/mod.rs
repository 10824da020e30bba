//! Locates, reads and updates the content of virtual tables, among them full-text indexes.
//!
//! The planner and `apply` both build on this module, which depends on neither.

pub(crate) mod content;
pub(crate) mod index_step;
pub(crate) mod read;
pub(crate) mod replaced;
pub(crate) mod search;
pub(crate) mod translate;
pub(crate) mod triggers;
