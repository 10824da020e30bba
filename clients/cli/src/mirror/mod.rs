//! Runs mirrors in child processes of DuckDB, for `maniac serve` and `maniac query`.
//!
//! ```text
//!   maniac serve --starts, polls--> duckdb <--local socket-- maniac query --or starts--> duckdb
//!                                      ^--- Quack
//! ```
//!
//! A child only reads a store, so following and uploading never depend on it.

pub mod client;
pub mod duckdb;
pub mod files;
mod fingerprint;
mod kept;
mod progress;
mod quack;
mod query;
pub mod settings;
pub mod socket;
pub mod sql;

pub use kept::discard as discard_kept;
pub use query::run as query;
pub use settings::{MirrorSettings, resolve};
pub use {client::Mirror, client::served, kept::existing as kept, sql::literal};
