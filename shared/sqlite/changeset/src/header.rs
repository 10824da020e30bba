//! Table headers and operation codes.

use maniac_base::write_varint;

/// The first byte of a table header in a changeset.
pub(crate) const TABLE_MARKER: u8 = b'T';

/// The kind of a row change. The values are SQLite's operation codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Op {
    /// `SQLITE_DELETE`.
    Delete = 9,
    /// `SQLITE_INSERT`.
    Insert = 18,
    /// `SQLITE_UPDATE`.
    Update = 23,
}

impl Op {
    pub(crate) fn from_byte(byte: u8) -> Option<Op> {
        match byte {
            9 => Some(Op::Delete),
            18 => Some(Op::Insert),
            23 => Some(Op::Update),
            _ => None,
        }
    }

    /// Returns the SQL keyword, in upper case.
    pub fn name(self) -> &'static str {
        match self {
            Op::Delete => "DELETE",
            Op::Insert => "INSERT",
            Op::Update => "UPDATE",
        }
    }

    /// Returns the operation that undoes this one.
    pub fn inverse(self) -> Op {
        match self {
            Op::Delete => Op::Insert,
            Op::Insert => Op::Delete,
            Op::Update => Op::Update,
        }
    }
}

/// Describes the table to which the following changes belong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableHeader<'c> {
    /// The table name, possibly with [`NULL_KEY_PREFIX`](crate::NULL_KEY_PREFIX).
    pub name: &'c str,
    /// One byte per column: its 1-based position in the primary key, or 0.
    pub key: &'c [u8],
}

impl TableHeader<'_> {
    /// Returns the number of columns.
    pub fn columns(&self) -> usize {
        self.key.len()
    }

    /// Returns true if the column is part of the primary key.
    pub fn is_key(&self, column: usize) -> bool {
        self.key.get(column).is_some_and(|&position| position != 0)
    }

    /// Appends the encoded header to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.push(TABLE_MARKER);
        write_varint(out, self.key.len() as u64);
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.name.as_bytes());
        // A NUL ends the name.
        out.push(0);
    }
}
