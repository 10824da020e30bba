//! Parses the query of a view with DuckDB's parser, and resolves its names.

pub(crate) mod error;
pub(crate) mod from_item;
pub(crate) mod functions;
pub(crate) mod parser;
pub mod references;
pub mod row_expression;
pub(crate) mod scope;
pub(crate) mod select;
pub(crate) mod syntax;
pub(crate) mod tree;
pub(crate) mod walk;

#[cfg(test)]
mod tests;
