//! Computes the row-level difference between two snapshots of a database.
//!
//! ```text
//! dirty pages ─┐
//! page map ────┴─ trees ── leaves that differ ── rows that differ ── paired by key ── changeset
//!                   │                                 │
//!                overflow: leaves whose          shape: old rows in the
//!                chains differ                   columns of the new table
//! ```
//!
//! The same algorithm captures a commit, compares any two versions or branches, and lets a lagging
//! consumer catch up. If the dirty pages are known, its cost is proportional to their number. It
//! reads only pages and needs no hooks, triggers or SQL.
//!
//! Start with [`Tracker`], which captures a snapshot's successors from their dirty pages. A writer
//! uses a [`CommitTracker`], and [`diff`] compares two snapshots in full. The crate leaves the
//! parsing of pages to `maniac_sqlite_format`, the changeset's encoding to `maniac_changeset`, and
//! the storage of snapshots to the caller.
//!
//! # Terms
//! - To *capture* a transaction is to derive its row changes from its dirty pages.
//! - A page is *dirty* if the transaction may have written it, and *clean* otherwise.
//! - A table is *tracked* if its rows appear in changesets. See
//!   [`Table::is_tracked`](maniac_sqlite_format::Table::is_tracked).
//! - The *page map* has the parent of each b-tree page. A page is *expanded* once its children are
//!   in the map.
//! - A large row continues in a *chain* of overflow pages. Their *owner* is the b-tree page with
//!   the row's [`Cell`](maniac_sqlite_format::Cell), which has the *local* part of the payload.
//! - To *explain* a dirty page outside all b-trees is to find out which row it belongs to, if any.
//!
//! # Example
//! ```
//! use maniac_base::{PageNo, PageSource};
//! use maniac_diff::{DiffError, Tracker};
//!
//! /// Returns the row changes of one commit, and moves the tracker from `old` to `new`.
//! fn on_commit(
//!     tracker: &mut Tracker,
//!     old: &dyn PageSource,
//!     new: &dyn PageSource,
//!     dirty: &[PageNo],
//! ) -> Result<Vec<u8>, DiffError> {
//!     let captured = tracker.capture(old, new, dirty)?;
//!     tracker.advance(captured.update);
//!     Ok(captured.changeset)
//! }
//! ```

#![warn(missing_docs)]

mod capture;
mod cell_list;
mod commit_tracker;
mod encode;
mod error;
mod extent;
mod leaves;
mod output;
mod overflow;
mod page_hints;
mod page_map;
mod readable;
mod references;
mod resolve;
mod row_counts;
mod row_diff;
mod row_list;
mod schema_match;
mod segments;
mod snapshots;
mod table_pages;
mod touched;
mod tracked_schema;
mod tracker;
mod tree_diff;
mod trim;

pub use capture::changed_rows;
pub use commit_tracker::CommitTracker;
pub use error::DiffError;
pub use extent::Extent;
pub use page_hints::PageHints;
pub use readable::{Readable, Trees, UnreadableTable};
pub use references::{RowReferences, referenced_tables};
pub use resolve::{count_references, resolve_filtered, resolve_references};
pub use row_counts::RowCounts;
pub use row_list::RowList;
pub use schema_match::{TableMatch, match_changed, match_tables};
pub use snapshots::{TableDiff, TableFilter, diff, list_table, whole_table};
pub use tracker::{Captured, Tracker, TrackerUpdate};
