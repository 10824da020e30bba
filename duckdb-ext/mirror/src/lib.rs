//! Applies the commits of a source to a sink: atomically, in order and exactly once.
//!
//! A mirror is a set of DuckDB or DuckLake tables that follows one branch of a SQLite store. This
//! crate loads those tables, applies later commits in batches, and recovers from failures. It also
//! keeps history tables, and answers queries about earlier versions and other branches.
//!
//! It leaves reading the store to an implementation of [`maniac_model::source::Source`], writing
//! rows to `maniac_sink`, and incremental view maintenance to `maniac_views`. The SQL functions
//! that users call are in the extension's own crate.
//!
//! Start from these items:
//!
//! - [`Mirror`] is the handle that threads share. It has the status, and passes commands on.
//! - [`attach`] creates or resumes the mirror's tables, and returns a [`Pipeline`].
//! - [`start`] hands that pipeline to a worker, which applies commits from then on.
//! - [`Applier`] runs the transactions, and keeps the in-memory state consistent with them.
//!
//! ```text
//!   SQL function ── Mirror (status, commands) ── worker thread ── Scheduler
//!                                                     │
//!   attach ───────────────────────────────────────> Pipeline ── Migration, LakeTier
//!                                                     │
//!   Source ── BatchReader ────────────────────────> Applier ── Sink
//!                                                     │
//!                                           MirrorState, Recovery
//! ```

#![warn(missing_docs)]

mod apply;
mod audit;
mod bootstrap;
mod branches;
mod definition;
#[cfg(test)]
mod fixtures;
mod iceberg;
mod load;
mod maintenance;
pub mod materialized;
mod migration;
mod mirror;
mod options;
pub mod overdue;
mod pipeline;
mod predecessor;
mod report;
mod routing;
pub mod stored;
pub mod tenants;
pub mod tiers;
mod time_travel;
mod verify;
mod warnings;
mod worker;

pub use apply::applier::Applier;
pub use apply::loader::LoadObserver;
pub use apply::mapper::{Evolution, Stage};
pub use apply::source_views::SourceView;
pub use apply::state::AlteredColumn;
pub use bootstrap::attach::attach;
pub use bootstrap::named_tables::check_selected;
pub use bootstrap::overlay::{ForkTables, ForkedMirror, fork};
pub use bootstrap::summary::MirrorSummary;
pub use branches::{AllBranchesQuery, BranchDifference};
pub use load::copy::{CopyJob, CopyOutput, CopyProgress};
pub use load::expressions::check_deterministic;
pub use load::stats::{LoadedTable, WriteStats};
pub use migration::driver::{EvolutionStatus, Migration};
pub use mirror::{DesiredState, Mirror, TierRole};
pub use options::{BatchOptions, MirrorOptions};
pub use pipeline::Pipeline;
pub use report::{MirrorState, OverdueWork, Report, report_tables};
pub use routing::RouteServer;
pub use tiers::lake_tier::InventoryTrigger;
pub use time_travel::{PastQuery, PastTable};
pub use verify::{Verified, check_tables, verify};
pub use warnings::Warning;
pub use worker::scheduler::MAX_POLL_INTERVAL;
pub use worker::{WorkerPool, start};
