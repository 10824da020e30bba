//! Puts a source's commits into DuckDB: whole, in order, exactly once.
//!
//! ```text
//!   commits ── net (one change per key) ──┐
//!   schema change ── plan (statements) ───┼── applier: one DuckDB transaction with the version
//!   misfit, diverged ── copy (a table) ───┘
//!   misfit ── rejects, or the error that stops the mirror
//! ```
//!
//! `mapped` are the tables that mappings make of the source's, `transform` their rows in a batch, and `expressions` what DuckDB
//! says of a mapping. `history` keeps what their rows were. `evolve` changes a mapping by way of a `shadow`, and
//! `evolve_view` a view's query. `aliases` are mapped tables in other schemas.
//!
//! `tiers` is what the two appliers of a tiered mirror do between batches, and `placement` which rows are to be hot.
//!
//! How rows get into native tables or a lake is the matter of `target::Writer`.

mod aliases;
mod applier;
mod attach;
mod batch;
mod changed_rows;
mod configured;
mod copy;
mod copy_cost;
mod current;
mod evolve;
mod evolve_view;
mod expressions;
mod follow;
mod history;
mod maintained;
mod mapped;
mod over;
mod placement;
mod rejects;
mod repair;
mod resume;
mod shadow;
mod tiers;
mod transform;
mod view_refresh;
mod views;
mod whole_rows;

use applier::FailedMappings;
pub use applier::{Applied, Applier, Differing};
pub use attach::{Choices, ForkTables};
pub use configured::Stage;
pub use copy::{Attached, CopyJob, CopyOutput, Tally, widen};
pub use current::{Current, current};
pub use evolve::Evolving;
pub use expressions::{bind, check as check_mapping, form};
pub use tiers::Occasion;
pub use transform::RowsJob;
pub use views::OfferedView;
