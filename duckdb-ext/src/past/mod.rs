//! A mirror's tables as they were at any version that its store keeps.
//!
//! ```text
//!   query ── references: the tables that it names ── tables: the store's pages in the mirror's names and types ── answer
//! ```

mod history;
mod query;
mod tables;

pub use query::PastQuery;
pub use tables::PastTable;
