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
//! Each transaction goes through three folders, in this order:
//!
//! ```text
//!   read/       the next commits, their net changes, and facts about the source and the target
//!     │
//!   plan/       decides what to write, and writes nothing
//!     │
//!   execute/    carries a plan out through the sink, with the rows that convert/ prepares
//! ```
//!
//! `state/` describes the mirror's contents in memory, `attach/` attaches it, and `worker/`
//! decides when it works. Each other folder is a feature beside these.
//!
//! These terms have no type of their own in this crate:
//!
//! - A mirror's *worker* applies its [batches](maniac_sink::Batch) in the background, and runs
//!   commands between them.
//! - A *resync* reloads all tables from the source, and keeps the mirror's mappings, history tables
//!   and views.
//!
//! `maniac_model` defines the terms for tables, such as mapping and projection. `maniac_sink`
//! defines those for their storage, such as target, lake and tier.

#![warn(missing_docs)]

mod applier;
mod attach;
mod audit;
mod branches;
mod convert;
mod definition;
mod evolution;
mod execute;
#[cfg(test)]
mod fixtures;
mod history;
mod lake;
pub mod materialized;
mod mirror;
mod options;
mod pipeline;
mod plan;
mod privacy;
mod read;
pub mod replica;
mod role;
mod routing;
mod source_views;
mod standby;
mod state;
mod status;
pub mod stored;
pub mod tenants;
pub mod tiers;
mod time_travel;
mod worker;

pub use applier::Applier;
pub use attach::call;
pub use attach::named_tables::check_selected;
pub use attach::overlay::{ForkTables, ForkedMirror};
pub use attach::predecessor::stored_mappings;
pub use attach::run::attach;
pub use attach::summary::MirrorSummary;
pub use audit::verify::{Verified, check_tables, restart_corrected, verify};
pub use branches::{AllBranchesQuery, BranchDifference};
pub use convert::expressions::check_deterministic;
pub use evolution::driver::{EvolutionStatus, Evolver};
pub use execute::copy::{CopyJob, CopyOutput, CopyProgress};
pub use execute::load::LoadObserver;
pub use execute::stats::{LoadedTable, WriteStats};
pub use lake::erasure::{ErasureOptions, Rewritten};
pub use mirror::{DesiredState, Mirror};
pub use options::{BatchOptions, MirrorOptions};
pub use pipeline::Pipeline;
pub use privacy::mask::register_mask;
pub use role::Role;
pub use routing::RouteServer;
pub use source_views::SourceView;
pub use standby::join;
pub use state::AlteredColumn;
pub use state::evolution::{Evolution, Stage};
pub use state::reloads::Reloads;
pub use status::report::{OverdueWork, Report, RunState, report_tables};
pub use status::warnings::Warning;
pub use tiers::lake_tier::InventoryTrigger;
pub use time_travel::{PastQuery, PastTable};
pub use worker::scheduler::MAX_POLL_INTERVAL;
pub use worker::{WorkerPool, overdue, start};
