//! What happened in a store, in the words of its tables: the log with its changesets read and named.

mod changeset;
mod compare;
mod difference;
mod entries;
mod error;
mod follow;
mod gaps;
mod joined;
mod json;
mod merge;
pub mod relations;
mod rows;
mod schema_diff;
mod schemas;
mod settings;
mod span;

pub use changeset::changeset;
pub use difference::{difference, difference_rows, sound_difference};
pub use entries::{Entries, entries};
pub use error::HistoryError;
pub use follow::{Follower, SchemaChange, Stream};
pub use gaps::unreadable_reason;
pub use joined::{Ahead, Joins};
pub use json::JsonObject;
pub use maniac_sqlite_format::{Encoding, Schema, SchemaRow};
pub use merge::{
    Contested, Index, IndexStep, KeyCollision, MergePlan, Prefer, Raw, Refusal, Rename, SchemaConflict, SchemaObject,
    Statement, Translated, content_query, merge_plan, translate,
};
pub use rows::{TableRow, TableRows, columns, row};
pub use schemas::{schema_of, sound_schema_of};
