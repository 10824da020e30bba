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

pub use changes::{VirtualTables, filtered_name};
pub use definition::VirtualTable;
pub use modules::define;
pub use rows::RowReader;
pub use scan::scan_of;
