//! Parses the query of a view with DuckDB's parser, and resolves its names.

pub mod error;
pub mod from_item;
pub mod functions;
pub mod parser;
pub mod references;
pub mod scope;
pub mod select;
pub mod tree;
