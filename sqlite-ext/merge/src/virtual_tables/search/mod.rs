//! Keeps full-text indexes in step with the rows that a merge changes.
//!
//! ```text
//!   triggers, rules ── which row does a document describe? ── SearchIndex
//!   update: the keys of changed rows ── reader: each version's row and documents
//!                                    ── documents: what the merged row needs ── SQL
//! ```
//!
//! See docs/design/merges.md#search-indexes.

mod documents;
pub(crate) mod index;
pub(crate) mod reader;
pub(crate) mod triggers;
pub(crate) mod update;
