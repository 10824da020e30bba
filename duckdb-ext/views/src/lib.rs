//! Incremental materialized views: tables in a mirror's schema that change in the same transaction
//! as their inputs, at a cost proportional to the change.
//!
//! ```text
//!   parse      query -> syntax tree -> joins, select list and groups
//!   plan       -> maintenance plan -> statements       repeated when the schema changes
//!   decompose  any other query -> a graph of steps, each with such a plan
//!   maintain   table delta -> delta of the joined rows -> backing table       in every batch
//! ```
//!
//! Start from [`MaterializedViews`], which holds the views of one mirror. A [`ViewRequest`]
//! defines a view, and a [`MaterializedView`] reports its status.
//!
//! A *delta* is a set of changed rows, each with a *weight* `w`: the number of copies that are
//! added, or removed if it is negative. The delta of a table has the old rows of the changed keys
//! with the weight -1, and the new rows with the weight 1. The *delta rules* compute the change of
//! a query's result from the deltas of its inputs.
//!
//! The crate runs its statements on a connection that the caller provides. The caller also applies
//! the changes of the mirror's tables, and decides when a transaction begins and commits.
//!
//! The types of DuckDB's syntax tree are private. Other crates inspect and rewrite a user's SQL
//! through [`references`] and [`row_expression`].
//!
//! See docs/design/views.md.

#![warn(missing_docs)]

mod decompose;
#[cfg(test)]
mod fixtures;
mod maintain;
mod parse;
mod partitioned;
mod plan;
mod view_plan;

pub use maintain::ddl::{MaterializedView, Readiness};
pub use maintain::definitions::{ViewDefinitions, stored_view_names};
pub use maintain::explain::PlannedStep;
pub use maintain::materialized_views::MaterializedViews;
pub use maintain::refresh::{Refresh, Refreshes};
pub use maintain::view::{ALWAYS, OLD, SHADOW, ViewRequest};
pub use parse::functions::Functions;
pub use parse::{references, row_expression};
pub use plan::average::register_average;
pub use plan::step_plan::Class;
