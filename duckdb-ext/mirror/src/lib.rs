//! Applies the commits of a source to a sink: atomically, in order and exactly once.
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
#[cfg(test)]
mod fixtures;
mod iceberg;
mod load;
mod maintenance;
pub mod materialized;
mod migration;
mod mirror;
mod options;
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
pub use report::{MirrorState, Report, report_tables};
pub use routing::RouteServer;
pub use tiers::lake_tier::InventoryTrigger;
pub use time_travel::{PastQuery, PastTable};
pub use verify::{Verified, check_tables, verify};
pub use warnings::Warning;
pub use worker::scheduler::MAX_POLL_INTERVAL;
pub use worker::{WorkerPool, start};
