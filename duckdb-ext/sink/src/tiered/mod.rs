//! Tiered mirrors, which keep hot rows in native tables and all rows in a lake.
//!
//! A *tiered* mirror consists of two mirrors, each with its own applier and thread. See
//! docs/design/tiers.md.
//!
//! - The *hot tier* applies every batch to native tables. It has the recent rows and changes, which
//!   are called *hot*.
//! - The *lake tier* has all rows in a lake. It catches up periodically, and each of its batches is
//!   a *flush*.
//! - *Cold storage* is a directory or a bucket that the user has named for the lake's old files.
//! - The hot tier *evicts* rows when it deletes them and leaves them to the lake, and *fetches*
//!   them when it copies them back. Each is a *tier move*, of one [slice](TieringKey) at a time.
//! - A *merged table* is a view of a native *hot table*, of some [`Ranges`](crate::Ranges) of rows
//!   at a fixed snapshot of the lake, and of a [delta](crate::delta) with later changes to those
//!   ranges.
//!
//! ```text
//!   store ──> hot tier (TieredSink) ──── unflushed rows ───────────────> TierLink
//!         └─> lake tier (DuckLakeSink) ─ inventory: snapshot, old ranges ───┘
//! ```
//!
//! The hot tier:
//! - `sink`: applies batches, and moves rows between the tiers
//! - `merged`: a view that combines native tables with a lake snapshot
//! - `merged_view` and `view_moves`: the same for materialized views
//! - `marks`: change tracking for merged tables whose key is not the rowid
//! - `recent`: the keys that changed after the lake's version
//!
//! Shared by both tiers:
//! - `key`: the value by which the rows of a table are assigned to tiers
//! - `link`: the state that the two threads exchange
//! - `inventory`: the lake's tables and files at one snapshot
//! - `temperature`: access statistics, which keep frequently used rows hot

mod inventory;
mod key;
mod link;
mod marks;
mod merged;
mod merged_view;
mod recent;
mod sink;
mod temperature;
mod view_moves;

pub use inventory::{DataFile, LakeInventory, LakeTable};
pub use key::{TieringKey, time_column, time_in};
pub(crate) use key::{time_position, time_within};
pub use link::{READ_FILTER, ReadCounter, StoredDefinition, TierLink};
pub(crate) use merged::MergedTable;
pub use merged::PROBE;
pub use sink::{LoadSource, TieredSink};
pub use temperature::AccessStats;
