//! Locates, reads and updates the content of virtual tables, among them full-text indexes.
//!
//! The planner and `apply` both build on this module, which depends on neither.
//!
//! *Shadow tables* are the ordinary tables in which a module such as FTS5 stores its data. A table
//! *feeds* an index if one of its triggers writes to it, or the rule 'indexed by' says so.

pub(crate) mod content;
pub(crate) mod index_step;
pub(crate) mod read;
pub(crate) mod replaced;
pub(crate) mod search;
pub(crate) mod translate;
pub(crate) mod triggers;
