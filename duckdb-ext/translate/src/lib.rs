//! Translates SQLite's views and routed queries into DuckDB queries that return the same rows.
//!
//! The dialects accept much of the same text and disagree on its meaning. The translator therefore
//! infers the storage class of every expression, and emits only constructs whose meaning it knows.
//! It refuses all others. See docs/design/074-translated-views.md.
//!
//! A view has the mirror's types. A routed query is *exact*: it has SQLite's values, and fails at
//! run time wherever SQLite could answer differently. See docs/design/096-query-routing.md.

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
mod routed;
pub mod runtime;
mod scope;
mod statement;
mod sum_function;
mod table;
mod value;
mod view_clock;

pub use error::{Outcome, Untranslatable};
pub use guard::RANGE_CHECK;
pub use routed::{RoutedQuery, exact_relation};
pub use scope::Relation;
use scope::{Budget, Catalog, Column, Scope};
pub use table::relation_of;

use maniac_model::sql::{Joined, Sql, ident, sql};

/// A translated view.
pub struct Translation {
    /// The query for DuckDB. It names the mirror's tables without a schema.
    pub query: Sql,
    /// The view as other views read it.
    pub relation: Relation,
}

/// Translates a `CREATE VIEW` statement. `catalog` resolves the tables and views that it reads.
///
/// # Errors
/// Returns the reason if the translation might not return SQLite's rows.
pub fn translate(name: &str, statement: &str, catalog: Catalog<'_>) -> Outcome<Translation> {
    let mut relation = statement::translate(&Scope::new(statement, catalog, &Budget::default()))?;
    let list = relation.columns.iter_mut().map(|Column { name, value, .. }| {
        sql!("{} AS {}", std::mem::replace(&mut value.sql, ident(name)), ident(name))
    });
    let query = sql!("SELECT {} FROM {}", list.joined(", "), relation.sql);
    Ok(Translation { query, relation: Relation { sql: ident(name), ..relation } })
}

#[cfg(test)]
mod tests;
