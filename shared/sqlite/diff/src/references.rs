//! Row references, which replace the changeset of a transaction that changes large rows.
//!
//! A changeset would repeat each large value, old and new, although the pages contain both. A
//! reference names the cell instead. All numbers are SQLite varints:
//!
//! ```text
//!   references = { name length, name, { old position, new position }, 0, 0 }
//!   position   = page number * 65536 + byte offset of the cell, or 0 if there is no such row
//! ```

use maniac_base::{PageNo, read_varint, write_varint};
use maniac_sqlite_format::{Cell, FormatError};

use crate::DiffError;

const OFFSET_BITS: u32 = 16;

/// The positions of the rows that a transaction has changed.
#[derive(Debug, Default)]
pub struct RowReferences {
    bytes: Vec<u8>,
    row_bytes: u64,
    has_overflow: bool,
    /// True if the current table's name has been written, and its end has not.
    is_in_table: bool,
}

impl RowReferences {
    /// Returns the encoding, which [`resolve_references`](crate::resolve_references) reads.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Returns the total size of the old and new rows in bytes.
    pub fn row_bytes(&self) -> u64 {
        self.row_bytes
    }

    /// Returns true if one of the rows has overflow pages.
    pub(crate) fn has_overflow(&self) -> bool {
        self.has_overflow
    }

    /// Adds a deleted, inserted or possibly updated row.
    pub(crate) fn add(&mut self, table: &str, old: Option<&Cell<'_>>, new: Option<&Cell<'_>>) {
        if !self.is_in_table {
            self.is_in_table = true;
            self.bytes.reserve(table.len() + 32);
            write_varint(&mut self.bytes, table.len() as u64);
            self.bytes.extend_from_slice(table.as_bytes());
        }
        for cell in [old, new] {
            let Some(cell) = cell else {
                write_varint(&mut self.bytes, 0);
                continue;
            };
            let position = (u64::from(cell.page.0) << OFFSET_BITS) | cell.offset as u64;
            write_varint(&mut self.bytes, position);
            self.row_bytes += cell.len as u64;
            self.has_overflow |= cell.overflow.is_some();
        }
    }

    /// Ends the rows of the current table.
    pub(crate) fn end_table(&mut self) {
        if self.is_in_table {
            self.is_in_table = false;
            // Two absent rows mark the end of the table.
            self.bytes.extend([0, 0]);
        }
    }
}

/// A page, and the byte offset of a cell in it.
pub(crate) type Position = (PageNo, usize);

/// The positions of a changed row. An inserted row has no old one, and a deleted row no new one.
#[derive(Clone, Copy)]
pub(crate) struct RowPositions {
    pub old: Option<Position>,
    pub new: Option<Position>,
}

/// The decoded references of one table.
pub(crate) struct TableReferences<'r> {
    pub name: &'r str,
    pub rows: Vec<RowPositions>,
}

/// Parses encoded references.
pub(crate) fn decode(mut bytes: &[u8]) -> Result<Vec<TableReferences<'_>>, DiffError> {
    let mut tables = Vec::new();
    while !bytes.is_empty() {
        let malformed = || {
            DiffError::New(FormatError::malformed(
                PageNo(1),
                0,
                "the row references are malformed",
            ))
        };
        tables.push(decode_table(&mut bytes).ok_or_else(malformed)?);
    }
    Ok(tables)
}

/// Parses and consumes the references of one table. Returns `None` if they are malformed.
fn decode_table<'r>(bytes: &mut &'r [u8]) -> Option<TableReferences<'r>> {
    let length = usize::try_from(take_varint(bytes)?).ok()?;
    let name = std::str::from_utf8(bytes.split_off(..length)?).ok()?;
    let mut rows = Vec::new();
    loop {
        let old = take_position(bytes)?;
        let new = take_position(bytes)?;
        if old.is_none() && new.is_none() {
            return Some(TableReferences { name, rows });
        }
        rows.push(RowPositions { old, new });
    }
}

/// Reads a position. The outer `None` means malformed bytes, and the inner one an absent row.
fn take_position(bytes: &mut &[u8]) -> Option<Option<Position>> {
    let position = take_varint(bytes)?;
    let page = PageNo(u32::try_from(position >> OFFSET_BITS).ok()?);
    // The low 16 bits are the offset.
    Some((position != 0).then_some((page, usize::from(position as u16))))
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (value, length) = read_varint(bytes)?;
    *bytes = &bytes[length..];
    Some(value)
}

/// Returns the names of the tables that encoded references mention.
///
/// # Errors
/// [`DiffError::New`] if the references are malformed.
pub fn referenced_tables(references: &[u8]) -> Result<Vec<&str>, DiffError> {
    Ok(decode(references)?
        .into_iter()
        .map(|table| table.name)
        .collect())
}
