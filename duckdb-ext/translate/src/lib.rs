//! Translates SQLite's views and routed queries into DuckDB queries that return the same rows.
//!
//! The dialects accept much of the same text and disagree on its meaning. The translator therefore
//! infers the storage class of every expression, and emits only constructs whose meaning it knows.
//! It refuses all others. See docs/design/routing.md#translation.
//!
//! Views and routed queries share these rules. A routed query must also reproduce what SQL leaves
//! to one connection's plan and version: the order of rows, the choice among ties, and the last bit
//! of a real. It fails at run time where it cannot. See docs/design/routing.md#the-router.
//!
//! Start from [`translate`] for a view, and from [`RoutedQuery`] for a routed query. Both learn
//! about the mirror's tables from a callback, which [`relation_of`] implements. This crate only
//! produces text. The extension runs it, and registers the [`runtime`] functions that it may call.
//!
//! ```
//! use maniac_sqlite_format::{Encoding, Schema, Table};
//! use maniac_translate::{Outcome, Readers, Relation, translate};
//!
//! fn no_tables(_: &Table) -> Outcome<Relation> {
//!     Err("it reads a table".into())
//! }
//! let schema = Schema::from_rows(Vec::new(), Encoding::Utf8).unwrap();
//! let view = |statement: &str| translate(statement, &schema, &no_tables, Readers::Any);
//!
//! // SQLite divides integers without a fraction, for which DuckDB has another operator.
//! let query = view("CREATE VIEW v AS SELECT 7 / 2 AS half").unwrap();
//! assert!(query.contains(" // "));
//!
//! // A function without an exact translation is refused.
//! assert!(view("CREATE VIEW v AS SELECT random()").is_err());
//! ```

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
mod select;
mod statement;
mod sum_function;
mod table;
mod ties;
mod value;
mod view;
mod view_clock;
mod window;

pub use error::{Outcome, Untranslatable};
pub use guard::RANGE_CHECK;
pub use resolver::Tables;
pub use routed::RoutedQuery;
pub use scope::Relation;
pub use table::{ColumnFacts, relation_of};
pub use view::{PLACEHOLDER_COLUMN, Readers, placeholder, translate};

#[cfg(test)]
mod tests;
