//! Maniac for SQLite: a loadable extension that registers the VFS `maniac` and its SQL functions.
//!
//! This crate is a shell: it registers, converts arguments and rows, and maps errors. Merges,
//! migrations and routing are in the crates beside it.
//!
//! The *host* is the SQLite library that loads the extension, and passes it a table of its
//! functions.
//!
//! Start reading at one of these modules:
//!
//! - `entry_point` is what SQLite calls when it loads the extension.
//! - `vfs` presents a branch of a store to SQLite as a database file.
//! - `functions` and `tables` declare the scalar and the table-valued SQL functions.
//! - `session` holds the state of one connection, and `connection` finds it for a function.

#![warn(missing_docs)]

mod background_thread;
mod connection;
mod entry_point;
mod errors;
mod freshness;
mod functions;
mod host_mutexes;
mod last_error;
mod routed_table;
mod session;
mod tables;
mod vfs;

#[cfg(test)]
mod stage_tests;
#[cfg(test)]
mod tests;
