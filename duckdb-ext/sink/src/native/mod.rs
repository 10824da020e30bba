//! The sink for tables in a DuckDB database.
//!
//! - `sink`: implements the sink traits
//! - `in_place`: updates rows without deleting them
//! - `primary_key`: decides when a table gets its primary key
//! - `indexes`: creates the secondary indexes of mappings
//! - `bloat`: tracks dead rows
//! - `compression`: chooses the compression of text columns
//! - `triggers`: suspends users' triggers during schema changes

mod bloat;
mod compression;
mod in_place;
pub mod indexes;
mod primary_key;
mod sink;
mod triggers;

pub use sink::NativeSink;
