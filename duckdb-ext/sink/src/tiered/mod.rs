//! Tiered mirrors, which keep hot rows in native tables and all rows in a lake.
//!
//! Each tier has its own applier and thread. The hot tier applies every batch, while the lake tier
//! is flushed periodically. See docs/design/tiers.md.
//!
//! ```text
//!   store ──> hot tier (TieredSink) ──── unflushed rows ───────────────> TierLink
//!         └─> lake tier (DuckLakeSink) ─ inventory: snapshot, old ranges ───┘
//! ```
//!
//! The hot tier:
//! - `sink`: applies batches, and moves rows between the tiers
//! - `merged`: a view that combines native tables with a lake snapshot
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
mod recent;
mod sink;
mod temperature;

pub use inventory::{DataFile, LakeInventory, LakeTable};
pub use key::{TieringKey, time_column, time_in};
pub(crate) use key::{time_position, time_within};
pub use link::{READ_FILTER, ReadCounter, StoredDefinition, TierLink};
pub(crate) use merged::MergedTable;
pub use merged::PROBE;
pub use sink::{LoadSource, TieredSink};
pub use temperature::AccessStats;
