//! Presents the history of a store as row changes: change streams and diffs.
//!
//! A store keeps pages, and a log of the transactions that wrote them. This crate turns those into
//! rows, without SQLite.
//!
//! # Where to start
//! - [`Stream`] follows one branch, and yields each transaction with its changesets. Its page has
//!   an example.
//! - [`changeset()`] and [`difference_rows`] return the net changes between two versions.
//! - [`Bookmark`] checks that a store still has the commit at which a consumer has stopped.
//! - [`relations`] has the tables, such as `maniac_log`, through which the hosts offer all of this
//!   in SQL. The change events in Debezium's format are one of them.
//!
//! Versions and branches belong to `maniac-store`, the comparison of b-trees to `maniac-diff`, and
//! the encoding of changesets to `maniac-changeset`. See docs/design/changes.md.
//!
//! # Terms
//! - A log entry is *derived* if it has no changesets, so that its readers must compute them. That
//!   is how a large transaction is logged: with only its pages, or also with
//!   [`RowReferences`](maniac_diff::RowReferences).

#![warn(missing_docs)]

mod bookmark;
mod changeset;
mod coalesce;
mod compare;
mod counts;
mod difference;
mod error;
mod events;
mod gaps;
mod literal;
mod log_search;
pub mod migration;
mod pieces;
mod reader;
pub mod relations;
mod renames;
mod row_key;
mod row_probe;
mod row_statements;
mod rows;
mod schema_diff;
mod schema_summary;
mod schemas;
pub mod settings;
mod span;
mod stream;

pub use bookmark::{Bookmark, commit_time, named_head};
pub use changeset::changeset;
pub use coalesce::{Backlog, CoalesceFilter};
pub use difference::{difference_in_pieces, difference_rows, sound_difference, table_difference};
pub use error::HistoryError;
pub use gaps::unreadable_reason;
pub use literal::sql_literal;
pub use maniac_base::JsonObject;
pub use maniac_sqlite_format::{Encoding, Schema, SchemaRow};
pub use pieces::Pieces;
pub use reader::StreamReader;
pub use renames::{TableRename, renamed_tables};
pub use row_key::RowKey;
pub use rows::{TableRow, TableRows, columns, each_row, row};
pub use schemas::{schema_of, sound_schema_of};
pub use stream::{SchemaChange, Stream};
