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
//!
//! Start with [`Writer`] and [`Reader`]. [`Group`] combines changesets into their net changes, and
//! [`invert()`] undoes one. The crate only handles the bytes: `maniac-diff` finds the changes of a
//! transaction, and `maniac-merge` applies them to a database.
//!
//! ```
//! use maniac_base::Value;
//! use maniac_changeset::{Item, Op, Reader, TableHeader, Writer, invert};
//!
//! // The first of the table's two columns is its primary key.
//! let mut writer = Writer::new();
//! writer.table(&TableHeader { name: "users", key: &[1, 0] });
//! writer.insert(&[Value::Integer(1), Value::text("Ada")]);
//!
//! let undo = invert(&writer.take())?;
//! for item in Reader::new(&undo) {
//!     match item? {
//!         Item::Table(header) => assert_eq!(header.name, "users"),
//!         Item::Change(change) => assert_eq!(change.op, Op::Delete),
//!     }
//! }
//! # Ok::<(), maniac_changeset::ChangesetError>(())
//! ```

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
