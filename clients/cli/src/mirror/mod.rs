//! Runs mirrors in child processes of DuckDB, for `maniac serve` and `maniac query`.
//!
//! ```text
//!   maniac serve --starts, polls--> duckdb <--local socket-- maniac query --or starts--> duckdb
//!                                      ^--- Quack
//! ```
//!
//! A child only reads a store, so following and uploading never depend on it.

mod cache;
mod cached;
pub(crate) mod client;
pub(crate) mod duckdb;
pub(crate) mod files;
mod fingerprint;
mod inherited;
mod progress;
mod quack;
mod query;
pub(crate) mod serving_lock;
pub(crate) mod settings;
pub(crate) mod socket;
pub(crate) mod sql;

pub(crate) use cached::discard as discard_cached;
pub(crate) use query::run as query;
pub(crate) use settings::{MirrorSettings, resolve};
pub(crate) use {cached::existing as cached, client::Mirror, client::served, sql::literal};
