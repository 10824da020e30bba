//! Runs mirrors in child processes of DuckDB, for `maniac serve` and `maniac query`.
//!
//! ```text
//!   maniac serve --starts, polls--> duckdb <--local socket-- maniac query --or starts--> duckdb
//!                                      ^--- Quack
//! ```
//!
//! A child only reads a store, so following and uploading never depend on it.

mod client;
mod duckdb;
mod files;
mod kept;
mod progress;
mod quack;
mod query;
mod service;
mod settings;
mod socket;
mod sql;

pub use kept::discard as discard_kept;
pub use query::run as query;
pub use service::MirrorService;
pub use settings::{MirrorSettings, resolve};
pub use {client::Mirror, client::served, kept::existing as kept, sql::literal};
