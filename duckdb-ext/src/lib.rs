//! The DuckDB extension. It mirrors a branch of a store into native or DuckLake tables, and
//! exposes a store's history as table functions.
//!
//! This crate is only the shell: the entry point, the SQL functions, and the registry of attached
//! mirrors. `docs/design/architecture.md` describes the crates that do the work.

#![warn(missing_docs)]

mod entry;
mod functions;
mod instance;
mod servers;
mod shutdown;
