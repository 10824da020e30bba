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

pub mod applier;
mod batch;
pub mod context;
pub mod evolution_records;
pub mod history;
pub mod history_batch;
mod lake_load;
pub mod loader;
pub mod mapper;
pub mod recovery;
pub mod remap;
pub mod repair;
mod rows;
pub mod source_views;
pub mod state;
mod transaction;
pub mod view_profiles;
