//! Workarounds for faults of DuckLake 1.5.5, the extension that comes with DuckDB 1.5.5 and writes lakes of format 1.0. `Faults`
//! says which of them a version needs. When the last one may go, so does this folder. Issues are those of
//! github.com/duckdb/ducklake, or duckdb where it says so; tests lie in `sql-tests/`.
//!
//! | file | fault | reported as | may go when |
//! |---|---|---|---|
//! | `schema_pin` | a transaction uses a schema that was freed | issue 1248, mended by 9bf5e070 | DuckDB 1.5 is no longer supported |
//! | `misplaced_tables` | the same puts a table into another schema | issue 1248 | `schema_pin` goes |
//! | `schema_refresh` | a flush drops tables that others still read | issues 1305 and 1413, open | these are closed |
//! | `flush_check` | a flush that is started over brings deleted rows back | issue 1364, open | `tests/lake_flushes` finds no damage without it |
//! | `compaction` | a compaction can't be started over, spoils `AT`, and can't run on two threads | no issue known; design notes 026 and 034 | `slt/lake/past_tables` and `tests/lake_flushes` pass without it |
//! | `lost_bounds` | after a rewrite, an insert narrows a column's statistics | no issue known; pull request 1397 mends its like | `slt/lake/null_files` passes without it |
//! | `long_texts` | the same after a text that has no bounds | no issue known | `slt/lake/long_texts` passes without it |
//! | `long_fractions` | a DOUBLE in a statement is rounded twice | duckdb issue 22837; `slt/lake/doubles` | DuckDB 1.5 is no longer supported |
//! | `placeholders` | `{SNAPSHOT_ID}` in a value is replaced | no issue known | `slt/mirror/lake_placeholders` passes without it |
//! | `Faults::forgets_alterations` | a rename forgets what its transaction has altered | issue 1332, mended by pull request 1339 | DuckDB 1.5 is no longer supported |
//!
//! Four rules elsewhere serve more than this version, and stay when the folder goes: `Lease::look_around` keeps an instance's
//! connections out of each other's changes of a schema (issue 1248); `default_for` in `target/place.rs` writes plain literals,
//! which native tables need too (issue 1290); `inlining.rs` puts large values into files, which is quicker; and `cold.rs` gives a
//! file that it has copied another id, since a lake deletes files by their ids.

mod compaction;
mod faults;
mod flush_check;
mod long_fractions;
mod long_texts;
mod lost_bounds;
mod misplaced_tables;
mod placeholders;
mod schema_pin;
mod schema_refresh;

pub use compaction::{hold_for_flush, read_versions, start_over};
pub use faults::Faults;
pub use flush_check::FlushCheck;
pub use long_fractions::{is_rounded, may_round, rounded_columns, rounded_conditions};
pub use long_texts::UnknownBounds;
pub use lost_bounds::prepare_rewrite;
pub use misplaced_tables::put_tables_back;
pub use placeholders::{has_placeholder, placeholder_conditions};
pub use schema_pin::SchemaPin;
pub use schema_refresh::{alter_nothing, altered, flush_drops, refresh_schema, was_stale};
