//! Prepares source rows for one mirror table, either all of them (`copy`) or those of a batch.
//!
//! ```text
//! rows ── whole_rows ── rejects (type mismatches) ── transform (mappings) ──> sink
//! ```

pub(crate) mod changed_rows;
pub(crate) mod copy;
pub(crate) mod expressions;
pub(crate) mod narrow;
pub(crate) mod rejects;
pub(crate) mod stats;
pub(crate) mod transform;
pub(crate) mod whole_rows;
