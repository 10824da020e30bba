//! Parses the query of a view with DuckDB's parser, and resolves its names.

pub mod error;
pub mod executor;
pub mod functions;
pub mod parser;
pub mod references;
pub mod scope;
pub mod select;
pub mod source;
pub mod tree;
