//! Reads and writes changesets, the row-level change format of SQLite's session extension.
//!
//! ```text
//! changeset = { table header, { change } }
//! header    = 'T', varint column count, one key byte per column, name, NUL
//! change    = op byte, indirect byte, records
//! records   = INSERT: new   DELETE: old   UPDATE: old (key and changed columns), new (changed)
//! record    = per column: a type byte, then 8 bytes (numbers) or a varint length and the bytes
//! ```
//!
//! `sqlite3changeset_apply`, `_invert` and `_concat` accept the output. Patchsets are not
//! supported.

#![warn(missing_docs)]

mod error;
mod group;
mod header;
mod invert;
mod reader;
mod record;
mod target;
mod writer;

pub use error::ChangesetError;
pub use group::Group;
pub use header::{Op, TableHeader};
pub use invert::invert;
pub use reader::{Change, Item, Reader};
pub use record::{Field, Record, push_value};
pub use target::{NULL_KEY_PREFIX, ROWID_COLUMN, Target};
pub use writer::Writer;

#[cfg(test)]
mod tests;
