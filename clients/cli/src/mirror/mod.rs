//! Runs mirrors in child processes of DuckDB, for `maniac serve` and `maniac query`.
//!
//! ```text
//!   maniac serve --starts, polls--> duckdb <--local socket-- maniac query --or starts--> duckdb
//!                                      ^--- Quack
//! ```
//!
//! A child only reads a store, so following and uploading never depend on it.

mod cache;
pub(crate) mod claim;
pub(crate) mod client;
pub(crate) mod duckdb;
pub(crate) mod files;
mod fingerprint;
mod kept;
mod progress;
mod quack;
mod query;
pub(crate) mod settings;
pub(crate) mod socket;
pub(crate) mod sql;

pub(crate) use kept::discard as discard_kept;
pub(crate) use query::run as query;
pub(crate) use settings::{MirrorSettings, resolve};
pub(crate) use {client::Mirror, client::served, kept::existing as kept, sql::literal};
