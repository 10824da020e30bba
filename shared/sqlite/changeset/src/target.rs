//! Conventions for rows that have no usable primary key.
//!
//! - Rows of a table without a declared primary key get an extra first column, `_rowid_`, as their
//!   key. The session extension does the same with `SQLITE_SESSION_OBJCONFIG_ROWID`.
//! - Rows whose declared key contains NULL, which rowid tables allow, are dropped by the session
//!   extension. Maniac also keys them by rowid, and lists them under the table name prefixed with
//!   [`NULL_KEY_PREFIX`]. SQLite reserves such names, so `sqlite3changeset_apply` skips these rows,
//!   while `_concat` and `_invert` preserve them.

use crate::TableHeader;

/// The name of the column that stands for the rowid.
pub const ROWID_COLUMN: &str = "_rowid_";

/// The prefix of the table name for rows whose declared key contains NULL.
pub const NULL_KEY_PREFIX: &str = "sqlite_null_key_";

/// The table that a header refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target<'c> {
    /// The table name, without [`NULL_KEY_PREFIX`].
    pub table: &'c str,
    /// The rows have NULL in their declared key, so their first column is the rowid.
    pub null_key: bool,
}

impl<'c> Target<'c> {
    /// Interprets the name in a table header.
    pub fn of(header: &TableHeader<'c>) -> Target<'c> {
        match header.name.strip_prefix(NULL_KEY_PREFIX) {
            Some(table) => Target {
                table,
                null_key: true,
            },
            None => Target {
                table: header.name,
                null_key: false,
            },
        }
    }
}
