//! Converts rows of the source to those of a mirror table.
//!
//! ```text
//! rows ── whole_rows ── rejects (type mismatches) ── transform (mappings) ──> sink
//! ```

pub(crate) mod changed_rows;
pub(crate) mod expressions;
pub(crate) mod failed_rows;
pub(crate) mod narrow;
pub(crate) mod rejects;
pub(crate) mod transform;
pub(crate) mod whole_rows;
