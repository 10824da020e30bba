//! Reads virtual tables from their shadow tables, without their modules
//! (docs/design/mappings.md#virtual-tables).
//!
//! A virtual table keeps its data in ordinary *shadow tables*, whose layout depends on its
//! *module*, such as FTS5.
//!
//! - The *directory* is the shadow table that has one *entry* for each row of the virtual table.
//!   The first value of an entry is the rowid.
//! - sqlite-vec stores a column in *chunks*, which are blobs with one *slot* for each row.
//! - An R-tree stores coordinates in *nodes*.
//!
//! ```text
//!   modules      CREATE VIRTUAL TABLE ── definition (where each column is stored)
//!   rows         definition + snapshot + rowid ── row
//!   scan         the rowids of the directory ── rows
//!   changes      changes of shadow tables ── rowids ── rows before and after ── row changes
//! ```

mod changes;
mod definition;
mod modules;
mod rows;
mod scan;

pub(crate) use changes::{VirtualTables, filtered_name};
pub(crate) use definition::VirtualTable;
pub(crate) use modules::define;
pub(crate) use rows::RowReader;
pub(crate) use scan::scan_of;
