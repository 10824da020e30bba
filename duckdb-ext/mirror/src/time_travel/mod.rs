//! Queries a mirror's tables at any version that the store retains. Each table reference is
//! replaced by a scan of the store's pages, with the mirror's names, types and mappings.

mod history;
mod query;
mod tables;

pub use query::PastQuery;
pub use tables::PastTable;
