//! Prepares source rows for one mirror table, either all of them (`copy`) or those of a batch.
//!
//! ```text
//! rows ── whole_rows ── rejects (type mismatches) ── transform (mappings) ──> sink
//! ```

pub mod changed_rows;
pub mod copy;
pub mod expressions;
pub mod narrow;
pub mod rejects;
pub mod stats;
pub mod transform;
pub mod whole_rows;
