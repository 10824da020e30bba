//! Maniac for SQLite: a loadable extension that registers the VFS `maniac` and its SQL functions.
//!
//! A shell around `maniac-connection` and `maniac-history`: it registers, converts and maps errors.
//! `apply` runs the statements of merges and changesets, which need the host's SQL.

#![warn(missing_docs)]

mod apply;
mod background_thread;
mod conflict_report;
mod connection;
mod entry_point;
mod errors;
mod functions;
mod last_error;
mod migration;
mod private_connection;
mod router_state;
mod routing;
mod sync;
mod tables;
mod vfs;
