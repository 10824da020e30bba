//! Changes a mirror's tables in transactions.
//!
//! `applier` begins, commits and retries the transactions. The work inside one is done by the
//! functions below. One that needs most of the `Context`, as any load of a table does, takes it
//! whole. The others take only the parts that they use.
//!
//! ```text
//!   batch    schema changes and net row changes ──┐
//!   remap    changed mappings ────────────────────┼── loader (whole tables) ── history
//!   repair   tables that have drifted ────────────┘
//!   rows     one table's changed rows, at once or in pieces
//! ```

pub(crate) mod applier;
mod batch;
pub(crate) mod context;
pub(crate) mod evolution_records;
pub(crate) mod history;
pub(crate) mod history_batch;
mod history_columns;
mod lake_load;
pub(crate) mod loader;
pub(crate) mod mapper;
pub(crate) mod recovery;
pub(crate) mod remap;
pub(crate) mod repair;
mod rows;
pub(crate) mod source_views;
pub(crate) mod state;
mod transaction;
pub(crate) mod view_profiles;
