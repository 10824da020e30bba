//! Safe wrappers around DuckDB's C API. The extension's unsafe code is confined to this crate and
//! its entry point.
//!
//! - [`load`] starts the extension, and [`sessions`] pools its connections.
//! - [`Session`] runs statements, [`Row`] reads their results by type, and [`TableWriter`] appends
//!   rows.
//! - [`database_error`] classifies DuckDB's errors.
//! - The `register` functions declare table functions and scalar functions.
//! - [`HandleRegistry`] lets SQL refer to objects in memory.
//! - [`busy`] coordinates background threads with the exit of the process.
//! - [`Fault`] lists the faults that only some releases of DuckDB have.
//!
//! The crate knows nothing about mirrors. The `sink` crate writes their tables, and the extension's
//! own crate decides which SQL functions exist.
//!
//! These terms have no type of their own:
//!
//! - The *host* is the DuckDB that has loaded the extension.
//! - An *instance* is one open DuckDB database, with all its connections.
//! - A *chunk* is a group of rows that DuckDB processes together, with one *vector* for each
//!   column.
//! - A table function has up to four *callbacks*. DuckDB calls `bind` when it prepares a statement,
//!   `init` at the start of each execution, `local_init` for each thread of a parallel scan, and
//!   `produce` for each chunk.

#![warn(missing_docs)]

mod activity;
mod allocation;
mod any_value;
mod background;
mod caller;
mod caller_settings;
mod catalog_cache;
mod chunk;
mod columns;
mod ddl_guard;
mod entry;
mod error;
mod executor;
mod exit;
mod faults;
mod filter_function;
mod fixed_settings;
mod handles;
mod hold;
mod hold_function;
mod internals;
mod list_function;
mod lookup_function;
mod owned;
mod python;
mod query_function;
mod range_check;
mod release;
mod result_columns;
mod result_values;
mod row;
mod row_function;
mod scalar_function;
mod scalar_time_zone;
mod scan_function;
mod session;
pub mod sessions;
mod shell_close;
mod syntax_tree;
mod table_function;
mod text_function;
mod vector;
mod vector_copy;
mod vector_function;

pub use activity::Activity;
pub use background::BackgroundStatement;
pub use caller::{Context, WorkersHeld};
pub use catalog_cache::{CatalogCache, TextRow};
pub use chunk::TableWriter;
pub use columns::{columns, table_exists};
pub use ddl_guard::DdlGuard;
pub use entry::load;
pub use error::{
    database_error, is_out_of_memory, is_refused_by_storage, without_class, without_statement,
};
pub use executor::Executor;
pub use exit::{
    Busy, Finalizer, are_statements_forbidden, busy, drop_unless_exiting, finalize_at_exit,
};
pub use faults::Fault;
pub use filter_function::{
    FilterFunction, NumberSet, RowFilter, register_filter, register_row_filter,
};
pub use fixed_settings::fix_settings;
pub use handles::{Handle, HandleRegistry};
pub use hold_function::bind_hold;
pub use internals::Caller;
pub use list_function::register_list_function;
pub use lookup_function::{Lookup, LookupFunction, register_lookup};
pub use query_function::{BoundQuery, Fetch, QueryFunction, QueryResult, register_query};
pub use range_check::register_range_check;
pub use release::Release;
pub use result_values::query_values;
pub use row::Row;
pub use row_function::{ArgumentRow, register_row_function};
pub use scan_function::{Columns, Producer, Scan, ScanFunction, ScanPlan, register_scan};
pub use session::{Prepared, Session};
pub use shell_close::on_shell_close;
pub use syntax_tree::{SyntaxError, parse_queries, print_query};
pub use table_function::{
    Args, DynamicFunction, Field, Function, Kind, Parameter, Rows, parse_seconds, register,
};
pub use text_function::{Texts, register_texts};
pub use vector_function::register_vector;
