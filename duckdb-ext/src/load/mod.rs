//! Brings a source's rows into one table: all of them (`copy`), or those of a batch. It knows nothing of a mirror's versions.
//!
//! ```text
//!   rows ── whole_rows ── transform (a mapping's `expressions`) ── rejects (what does not fit) ──> target::Writer
//! ```
//!
//! `changed_rows` are the same rows for views, as they were and as they are.

pub mod changed_rows;
pub mod copy;
pub mod expressions;
pub mod narrow;
pub mod rejects;
pub mod transform;
pub mod whole_rows;
