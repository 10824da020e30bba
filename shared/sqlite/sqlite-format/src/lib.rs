//! Reads a SQLite database from its pages, without SQLite.
//!
//! ```text
//! PageSource ── Database ── TreeWalk (key order) ── Cell ── payload (+ overflow chain)
//!                  │                                           │
//!                  └── Schema (tables, keys) ── RowLayout ── values
//! ```
//!
//! All input is untrusted. A malformed page causes an error that names the page and the offset,
//! never a panic, an endless loop or an allocation out of proportion to the database. The formats
//! are specified in SQLite's fileformat2.html.
//!
//! A *record* is SQLite's stored form of a row, with a [`Serial`] type for each field. It is
//! *short* if columns were added after it was written. An *automatic index* is one that SQLite
//! creates for a PRIMARY KEY or UNIQUE constraint.
//!
//! Start with [`Database`], which wraps a page source. [`Schema`] lists its tables, and [`Rows`]
//! scans one of them. The crate only reads: it leaves the storage of pages to the caller, and the
//! comparison of snapshots to `maniac_diff`. A [`Table`] can also be parsed without a database:
//!
//! ```
//! use maniac_sqlite_format::{Affinity, Encoding, Table};
//!
//! let sql = "CREATE TABLE t(id INTEGER PRIMARY KEY, name VARCHAR(20))";
//! let table = Table::from_sql("t", sql, Encoding::Utf8).unwrap();
//! assert_eq!(table.rowid_alias, Some(0));
//! assert_eq!(table.columns[1].affinity, Affinity::Text);
//! ```

#![warn(missing_docs)]

mod block;
mod cell;
mod database;
mod error;
mod find;
mod free_space;
mod header;
mod order;
mod page;
mod payload;
mod ptrmap;
mod record;
mod rows;
mod schema;
mod seek;
mod text;
mod walk;

pub use block::{BlockColumn, BlockFields, BlockRows, RowBlock};
pub use cell::Cell;
pub use database::Database;
pub use error::FormatError;
pub use free_space::{Remains, remains};
pub use header::{Encoding, Header};
pub use order::KeyOrder;
pub use page::{PageKind, TreePage};
pub use payload::{chain, full_payload};
pub use ptrmap::PtrmapKind;
pub use record::{FieldReader, RecordFields, Serial};
pub use rows::{FieldSource, Row, RowLayout, Rows};
pub use schema::{
    Affinity, Changed, Collation, Column, ColumnText, Generated, InvalidSchemaRow, KeyForm,
    KeyPart, ModuleArgument, ModuleCall, ROWID_NAMES, Schema, SchemaChanges, SchemaRow, Selection,
    Table, TableKind, TableText, Token, TokenKind, column_list, has_keyword, merged_statement,
    quote_identifier, quote_literal, same_statement, tokens,
};
pub use text::utf16_to_utf8;
pub use walk::{TreeWalk, WalkPosition, tree_pages};
