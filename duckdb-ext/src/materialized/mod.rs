//! Views that maintain themselves: tables in the mirror's schema that change in the same transaction as the rows they are made
//! of, by work in proportion to the change.
//!
//! ```text
//!   query ── tree ── select ── calls ── plan          once per view, and again when the schema changes
//!   a table's rows, before and after ── change        which joined rows come and go
//!        └── view ── kept ── table                    what becomes of them in the view, at the end of a batch
//! ```
//!
//! - `tree`, `functions`: DuckDB's own reading of a query, and what it says of its functions
//! - `select`: the tables (`source`), joins and groups of a SELECT; `scope`: what names mean in it; `calls`: its aggregates
//! - `planner`: from a query to its `plan`: the class, and the texts that statements are built from; `sums` those of counts and sums
//! - `split`: sums over a LEFT JOIN as those of two parts without one
//! - `change`: the statements that follow a table's change through joins; `touched` and `index` find what they change
//! - `view`: one view's rows, which `few_rows` changes by a short way; `kept`: how it stands with them
//! - `maintained`: all views of a mirror in a batch; `asked`: what calls ask of them
//! - `shadows`: views that are to take the place of others, and are filled in `slices`
//! - `histories`: those of mapped tables, which views read like tables
//! - `store`, `renames`: what a mirror remembers of its views; `definitions`: what others inherit
//!
//! Nothing here knows an applier, or the source.

mod asked;
mod average;
mod calls;
mod change;
mod column;
mod definitions;
mod few_rows;
mod functions;
mod histories;
mod index;
mod kept;
mod maintained;
mod plan;
mod planner;
mod renames;
mod scope;
mod select;
mod shadows;
mod slices;
mod source;
mod split;
mod store;
mod sums;
mod touched;
mod tree;
mod view;

pub use asked::{MaintainedView, PlannedView};
pub use average::AVERAGE;
pub use definitions::ViewDefinitions;
pub use functions::Functions;
pub use kept::{ALWAYS, Asked, OLD, SHADOW};
pub use maintained::MaintainedViews;
pub use shadows::Readiness;
pub use store::exist;
