//! Writes a mirror's tables to a DuckDB database, a DuckLake, or both.
//!
//! An applier calls [`Sink::open`], and then uses the [`SinkOperations`]. A feature that only one
//! kind of sink has matches on the [`Sink`].
//!
//! A [`Target`] names the database and the schema, and a [`Connection`] is the session that writes
//! to them. [`netting`] reduces a batch to the changes that a sink writes. Reading the source and
//! deciding when to apply a batch are left to the `mirror` crate, and DuckDB's C API to `host`.
//!
//! # Terms
//! Most terms are defined on their types: [`Target`] (and native tables), [`Lake`],
//! [`CatalogLocation`], [`Batch`], [`netting::Net`] (net changes and patches), [`state::StateRow`],
//! [`Owner`] (and fencing), [`Locators`] and [`Fork`] (and overlays). The modules [`delta`] and
//! [`tiered`] define theirs on their first pages. These have no type:
//!
//! - A snapshot's *label* is its commit message and the JSON object in its `extra_info`. A mirror
//!   labels each of its own snapshots with its source and its version.
//! - A key is *plain* if its values cannot collide with those of another plain key in the mirror's
//!   column types. Other keys may *clash*, as 1 and '1' do in a VARCHAR.
//! - A table has *drifted* if its rows or columns differ from those that the mirror has written.
//!
//! # Modules
//!
//! ```text
//!   sink, interface        the three sinks, and the trait that each implements
//!   native/                tables in a DuckDB database
//!   ducklake/              tables in a DuckLake
//!   tiered/                native tables for hot rows, on top of a lake
//!
//!   target, connection     the database and schema of a mirror, and its session
//!   prepare                makes a database or a lake safe for a mirror
//!   workarounds/           for the faults of DuckDB 1.5
//!   state, owner           the metadata tables: applied version, owning process, columns
//!   replica_table          the replicas of a mirror in PostgreSQL, and the lease of its writer
//!   continuity, lake_files prove that a lake still has the mirror's commits and files
//!   lake_snapshots         reads a lake's snapshots and their labels
//!   netting                reduces a batch to one change per key
//!   copy_cost, costs       chooses between applying changes and reloading a table
//!   upsert                 turns net changes into statements, using key_filter and rows_job
//!   locator/               finds rows by keys that are not a single integer
//!   staged_history         changes a few rows of a lake's history table, without reading the rest
//!   plain_keys             checks that distinct source keys stay distinct in the mirror
//!   delta                  tables that override rows of another table
//!   forking/               tables shared between the mirrors of two branches
//!   maintenance            maintenance settings, requests and reports
//!   ranges                 sets of rowids or timestamps
//!   repairs                reports the tables that a mirror repairs
//!   wal                    checkpoints DuckDB's write-ahead log
//! ```

#![warn(missing_docs)]

mod catalog_location;
mod connection;
mod continuity;
pub mod copy_cost;
mod costs;
pub mod delta;
mod ducklake;
mod error_view;
mod forking;
mod interface;
mod key_filter;
mod lake_files;
mod lake_snapshots;
mod locator;
mod maintenance;
mod native;
pub mod netting;
mod owner;
mod plain_keys;
mod prepare;
mod ranges;
pub mod repairs;
mod replica_table;
mod rows_job;
mod sink;
mod staged_history;
pub mod state;
mod target;
pub mod tiered;
pub mod upsert;
mod wal;
mod workarounds;

pub use catalog_location::{CatalogLocation, top_level_schemas};
pub use connection::{Connection, TransactionEnd, repeat_aborted};
pub use continuity::{Continuity, Discontinuity};
pub use costs::Costs;
pub use ducklake::{
    AUTHOR, CatalogFiles, DuckLakeSink, FilePins, MaintainedTables, erasure, has_new_metadata,
    newest_own_snapshot, reuse, snapshot_at_version, starvation_advice, upgrade,
};
pub use forking::{Fork, Sharing};
pub use interface::{Batch, Changes, Drift, OldRows, Operation, SinkOperations, Storage};
pub use key_filter::{KEY_FILTER, KeyFilter};
pub use lake_files::{DEFINITION_TABLES, LakeFiles, MissingFiles};
pub use lake_snapshots::{history, own_snapshot_filter};
pub use locator::{Locators, ROW_FILTER};
pub use maintenance::{
    MaintenanceChange, MaintenanceRequest, MaintenanceSettings, MaintenanceStep, StepReport,
};
pub use native::{NativeSink, indexes};
pub use owner::{Owner, has_ended, is_alive, new_owner};
pub use prepare::prepare_target;
pub use ranges::Ranges;
pub use replica_table::{Announcement, ReplicaRow, ReplicaState, ReplicaTable};
pub use rows_job::RowsJob;
pub use sink::Sink;
pub use staged_history::{HistoryLayout, StagedHistory};
pub use target::{DATABASE_TYPES, Lake, Target};
pub use tiered::PROBE;
pub use wal::Wal;
pub use workarounds::altered_tables::anchor_altered_tables;
pub use workarounds::placeholders;
pub use workarounds::schema_pin::SchemaPin;
