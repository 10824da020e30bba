//! Reads virtual tables from their shadow tables, without their modules
//! (docs/design/mappings.md#virtual-tables).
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
