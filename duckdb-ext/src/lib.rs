//! The DuckDB extension. It mirrors a branch of a store into native or DuckLake tables, and
//! exposes a store's history as table functions.
//!
//! This crate is only the shell: the entry point, the SQL functions, and the registry of attached
//! mirrors. `docs/design/architecture.md` describes the crates that do the work.
//!
//! To read it, start from these modules:
//!
//! - `entry` has the function that DuckDB calls to load the extension.
//! - `instance` has `Instance`, the connections and mirrors of one database instance.
//! - `functions` has the SQL functions, which `functions::catalog` lists. `functions::attach`
//!   starts a mirror, and hands it to `maniac_mirror`.

#![warn(missing_docs)]

mod entry;
mod functions;
mod instance;
mod servers;
mod shutdown;
