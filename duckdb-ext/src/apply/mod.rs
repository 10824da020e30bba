//! Puts a source's commits into DuckDB: whole, in order, exactly once.
//!
//! ```text
//!   commits ── net (one change per key) ──┐
//!   schema change ── plan (statements) ───┼── applier: one DuckDB transaction with the version
//!   misfit, diverged ── copy (a table) ───┘
//!   misfit ── rejects, or the error that stops the mirror
//! ```
//!
//! `mapped` are the tables that mappings make of the source's, and `history` keeps what their rows were. `evolve` changes a
//! mapping by way of a `shadow`, and `evolve_view` a view's query. `aliases` are mapped tables in other schemas.
//!
//! `tiers` is what the two appliers of a tiered mirror do between batches, and `placement` which rows are to be hot.
//!
//! `load` makes rows ready for a table, and `target::Writer` puts them into native tables or a lake.

mod aliases;
mod applier;
mod attach;
mod batch;
mod configured;
mod copy_cost;
mod current;
mod evolve;
mod evolve_view;
mod follow;
mod history;
mod inherit;
mod maintained;
mod mapped;
mod migration;
mod over;
mod placement;
mod predecessor;
mod repair;
mod resume;
mod shadow;
mod tiers;
mod view_refresh;
mod views;

use applier::FailedMappings;
pub use applier::{Applied, Applier, Differing};
pub use attach::{Choices, ForkTables};
pub use configured::Stage;
pub use current::{Current, current};
pub use evolve::Evolving;
pub use tiers::Occasion;
pub use views::OfferedView;
