//! Workarounds for faults of DuckLake 1.0, which is the version that comes with DuckDB 1.5. `Faults` says which of them a version
//! needs. When the last one may go, so does this folder. Issues are those of github.com/duckdb/ducklake, or duckdb where it says
//! so; tests lie in `sql-tests/`.
//!
//! | file | fault | reported as | may go when |
//! |---|---|---|---|
//! | `schema_pin` | a transaction uses a schema that was freed | issue 1248, mended by 9bf5e070 | DuckDB 1.5 is no longer supported |
//! | `misplaced_tables` | the same puts a table into another schema | issue 1248 | `schema_pin` goes |
//! | `schema_refresh` | a flush drops tables that others still read | issues 1305 and 1413, open | these are closed |
//! | `flush_check` | a flush that is started over brings deleted rows back | issue 1364, open | `tests/lake_flushes` finds no damage without it |
//! | `compaction` | a compaction can't be started over, and spoils `AT` | no issue known; design notes 026 and 034 | `slt/lake/past_tables` passes without it |
//! | `long_fractions` | a DOUBLE in a statement is rounded twice | duckdb issue 22837; `slt/lake/doubles` | DuckDB 1.5 is no longer supported |
//!
//! Five more are a line or two in the middle of something else, do no harm to other versions, and always apply. The first is issue
//! 1248; we know of none for the others.
//!
//! | where | what | may go when |
//! |---|---|---|
//! | `Lease::look_around`, `Sessions::lake` | mirrors don't look at a lake, or compact it, while another one changes it | `schema_pin` goes |
//! | `source/coalesce.rs` | no table is renamed after it was altered in the same transaction: its new columns are forgotten | `tests/mirror_histories` passes without it |
//! | `Maintenance::flush_tables` | a statement for each table: several at once have corrupted the heap (design note 034) | `tests/lake_upkeep` passes without it |
//! | `OTHER_ID` in `lake/cold.rs` | a moved file is scheduled for deletion under another id: all deletions of an id are forgotten when one is done | DuckLake forgets them by their paths |
//! | `default_for` in `target/place.rs` | an added column's default is a plain literal | DuckLake takes a cast, and DuckDB can replay one |

mod compaction;
mod faults;
mod flush_check;
mod long_fractions;
mod misplaced_tables;
mod schema_pin;
mod schema_refresh;

pub use compaction::{read_versions, start_over};
pub use faults::Faults;
pub use flush_check::FlushCheck;
pub use long_fractions::{is_rounded, rounded_columns, rounded_rows};
pub use misplaced_tables::put_tables_back;
pub use schema_pin::SchemaPin;
pub use schema_refresh::{alter_nothing, altered, flush_drops, refresh_schema, was_stale};
