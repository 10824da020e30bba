//! Translates SQLite's views and routed queries into DuckDB queries that return the same rows.
//!
//! The dialects accept much of the same text and disagree on its meaning. The translator therefore
//! infers the storage class of every expression, and emits only constructs whose meaning it knows.
//! It refuses all others. See docs/design/routing.md#translation.
//!
//! Views and routed queries share these rules. A routed query must also reproduce what SQL leaves
//! to one connection's plan and version: the order of rows, the choice among ties, and the last bit
//! of a real. It fails at run time where it cannot. See docs/design/routing.md#the-router.

#![warn(missing_docs)]

mod date_function;
mod error;
mod expression;
mod function;
mod guard;
mod join;
mod json_function;
mod order;
mod orm_function;
mod query;
mod resolver;
mod routed;
pub mod runtime;
mod scope;
mod statement;
mod sum_function;
mod table;
mod value;
mod view;
mod view_clock;

pub use error::{Outcome, Untranslatable};
pub use guard::RANGE_CHECK;
pub use resolver::Tables;
pub use routed::RoutedQuery;
pub use scope::Relation;
pub use table::{ColumnFacts, relation_of};
pub use view::{PLACEHOLDER_COLUMN, placeholder, translate};

#[cfg(test)]
mod tests;
