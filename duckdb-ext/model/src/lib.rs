//! The data model of a mirror. This crate does not depend on DuckDB.

#![warn(missing_docs)]

pub mod config;
pub mod error;
pub mod field;
pub mod schema;
pub mod source;
pub mod sql;
