//! A mirror's tables in a DuckDB database.
//!
//! - `writer`: how batches get there
//! - `in_place`: updates that leave rows where they are
//! - `primary_key`: which tables have a key, and when they get one
//! - `bloat`: room that deleted rows keep
//! - `compression`: how texts are stored

mod bloat;
mod compression;
mod in_place;
mod primary_key;
mod triggers;
mod writer;

pub use writer::NativeWriter;
