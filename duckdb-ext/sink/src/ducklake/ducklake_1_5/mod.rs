//! Workarounds for bugs in DuckLake 1.5.5, which ships with DuckDB 1.5.5 and writes format 1.0.
//!
//! `Faults` selects the workarounds for a version. Issue numbers refer to
//! github.com/duckdb/ducklake unless noted. Tests are in `sql-tests/`.
//!
//! Remove these when DuckDB 1.5 is no longer supported:
//! - `crate::schema_pin`: a transaction uses a freed schema (issue 1248, fixed by 9bf5e070).
//! - `misplaced_tables`: the same bug puts a table into another schema.
//! - `long_fractions`: an inlined DOUBLE is rounded twice (duckdb issue 22837, `slt/lake/doubles`).
//! - `Faults::forgets_alterations`: a rename loses earlier alterations (issue 1332, fixed by pull
//!   request 1339).
//!
//! Remove this when issues 1305 and 1413 are closed:
//! - `schema_refresh`: a flush drops tables that other transactions still read.
//!
//! Remove each of these when its tests pass without it:
//! - `flush_check`: a retried flush resurrects deleted rows (issue 1364, `tests/lake_flushes`).
//! - `compaction`: a compaction cannot be retried, breaks `AT`, and is not thread-safe (design
//!   notes 026 and 034, `slt/lake/past_tables`, `tests/lake_flushes`).
//! - `lost_bounds`: an insert after a rewrite narrows a column's bounds (`slt/lake/null_files`;
//!   pull request 1397 fixes a similar bug).
//! - `long_texts`: the same happens after a string without bounds (`slt/lake/long_texts`).
//! - `default_order`: a descending default shows deleted rows (`hosts/view_sort_settings.py`).
//! - `placeholders`: `{SNAPSHOT_ID}` in a value is replaced (`slt/mirror/lake_placeholders`).
//!
//! Related measures elsewhere are useful for all versions:
//! - `Lease::look_around` isolates connections from each other's schema changes (issue 1248).
//! - `default_for` in `target.rs` writes plain literals, as native tables need too (issue 1290).
//! - `inlining.rs` writes large values to files, which is faster.
//! - `cold.rs` schedules a moved file for deletion under another id.

mod compaction;
mod default_order;
mod flush_check;
mod long_fractions;
mod long_texts;
mod lost_bounds;
mod misplaced_tables;
mod placeholders;
mod schema_refresh;

pub use crate::faults::Faults;
pub use compaction::{hold_for_flush, read_versions, with_retries};
pub use default_order::check_default_order;
pub use flush_check::FlushCheck;
pub use long_fractions::{is_rounded, may_round, rounded_columns, rounded_conditions};
pub use long_texts::UnknownBounds;
pub use lost_bounds::prepare_rewrite;
pub use misplaced_tables::repair_misplaced_tables;
pub use placeholders::{has_placeholder, placeholder_conditions};
pub use schema_refresh::{altered, flush_drops, refresh_schema, touch_schema, was_stale};
