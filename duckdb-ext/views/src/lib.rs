//! Incremental materialized views: tables in a mirror's schema that change in the same transaction
//! as their inputs, at a cost proportional to the change.
//!
//! ```text
//!   parse      query -> syntax tree -> joins, select list and groups
//!   plan       -> maintenance plan -> statements       repeated when the schema changes
//!   maintain   table delta -> delta of the joined rows -> backing table       in every batch
//! ```
//!
//! Each module uses only the ones above it. See docs/design/055-materialized-views.md.

#![warn(missing_docs)]

mod maintain;
mod parse;
mod plan;

pub use maintain::catalog::has_catalog;
pub use maintain::ddl::{MaterializedView, PlannedView, Readiness};
pub use maintain::definitions::ViewDefinitions;
pub use maintain::definitions::stored_view_names;
pub use maintain::materialized_views::MaterializedViews;
pub use maintain::view::{ALWAYS, OLD, SHADOW, ViewRequest};
pub use parse::functions::Functions;
pub use parse::references;
pub use plan::average::AVERAGE;
