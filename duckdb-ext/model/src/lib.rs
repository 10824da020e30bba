//! The data model of a mirror, which all crates of the DuckDB extension share.
//!
//! This crate decides how SQLite's tables, names and values appear in DuckDB, and it builds SQL.
//! It runs no SQL and opens no store: `maniac_duckdb_host` calls DuckDB, `maniac_source` implements
//! [`source::Source`], and `maniac_mirror` applies commits.
//!
//! Start from these types:
//!
//! - [`source::Source`] is a branch, read as tables at a version and as [`source::Commit`]s.
//! - [`schema::MirrorTable`] is a source table with its names and types in the mirror, and a
//!   [`schema::Mapping`] transforms it.
//! - [`config::Options`] has the options of a mirror, and [`config::Document`] parses them.
//! - [`sql::Sql`] is a statement in which all names and values are quoted.
//! - [`error::Error`] is the error type of the extension.
//!
//! docs/concepts.md introduces mirrors, lakes and tiers, and `maniac_sink` has their definitions.
//! The terms of mappings and column types are on the first page of [`schema`].
//!
//! This example finds out how a table appears in a mirror:
//!
//! ```
//! use maniac_model::schema::{ColumnType, MirrorTable, Names};
//! use maniac_model::source::{SourceColumn, SourceTable};
//!
//! let column = |name: &str, declared: &str| SourceColumn {
//!     name: name.into(),
//!     declared: declared.to_string(),
//!     default: None,
//! };
//! let orders = SourceTable {
//!     name: "orders".into(),
//!     columns: vec![column("id", "INTEGER"), column("created", "DATETIME")],
//!     key: vec![0],
//!     key_is_rowid: true,
//!     is_virtual: false,
//!     schema_rowid: 0,
//! };
//!
//! let table = MirrorTable::of_source(&orders, &mut Names::default(), &Names::default());
//!
//! assert_eq!(table.name, "orders");
//! assert_eq!(table.types(), [ColumnType::BigInt, ColumnType::Timestamp]);
//! ```

#![warn(missing_docs)]

pub mod config;
pub mod error;
pub mod field;
pub mod reload;
pub mod schema;
pub mod source;

pub use maniac_sql as sql;
