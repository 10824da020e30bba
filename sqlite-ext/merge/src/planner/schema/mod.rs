//! Runs the third stage of a merge, which decides the definition of each table.

pub mod columns;
pub mod equal_constraints;
pub mod migrations;
pub mod required_columns;
pub mod statements;
pub mod tables;
pub mod written_columns;
