//! Runs the third stage of a merge, which decides the definition of each table.
//!
//! A *backfill* is an UPDATE by which a migration fills a column in the existing rows.

pub(crate) mod columns;
pub(crate) mod equal_constraints;
pub(crate) mod migrations;
pub(crate) mod required_columns;
pub(crate) mod statements;
pub(crate) mod tables;
pub(crate) mod written_columns;
