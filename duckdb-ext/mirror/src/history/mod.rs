//! Maintains history tables, which keep the earlier or deleted rows of mapped tables.

pub(crate) mod columns;
pub(crate) mod commits;
pub(crate) mod rows;
