//! Presents the history of a store as row changes: change streams, diffs and three-way merges.

#![warn(missing_docs)]

mod changeset;
mod coalesce;
mod compare;
mod difference;
mod entries;
mod error;
mod events;
mod follow;
mod gaps;
mod merge;
pub mod migration;
pub mod relations;
mod rows;
mod schema_diff;
mod schemas;
mod settings;
mod span;

pub use changeset::changeset;
pub use coalesce::{Backlog, CoalesceFilter};
pub use difference::{difference, difference_rows, sound_difference};
pub use entries::{Entries, entries};
pub use error::HistoryError;
pub use follow::{Follower, SchemaChange, Stream};
pub use gaps::unreadable_reason;
pub use maniac_base::JsonObject;
pub use maniac_sqlite_format::{Encoding, Schema, SchemaRow};
pub use merge::{
    Constraints, ForeignKey, Index, IndexStep, KeyCollision, MergeOptions, MergePlan, Prefer, Refusal, Rename,
    Renumbered, RowConflict, SchemaConflict, SchemaObject, ShadowChanges, Statement, Translated, content_query,
    merge_plan, translate,
};
pub use rows::{TableRow, TableRows, columns, row};
pub use schemas::{schema_of, sound_schema_of};
