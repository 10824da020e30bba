//! Works around the [faults](maniac_duckdb_host::Fault) of DuckDB 1.5 and its DuckLake.
//!
//! Each function does nothing in a release without its fault, so callers need not ask. The
//! exceptions protect the readers of a shared catalog, whose release the mirror cannot know.
//!
//! ```text
//!   prepared_queries   makes prepared queries see new rows
//!   altered_tables     lets DROP SCHEMA find the tables that the mirror may have altered
//!   default_order      refuses a setting under which a lake swaps columns
//!   placeholders       recognizes the texts that a lake would corrupt
//!   schema_pin         keeps a lake's cached schema alive during DDL
//!   sqlite_scans       keeps the readers of a catalog in SQLite from seeing deleted rows
//! ```

pub(crate) mod altered_tables;
pub(crate) mod default_order;
pub mod placeholders;
pub(crate) mod prepared_queries;
pub(crate) mod schema_pin;
pub(crate) mod sqlite_scans;
