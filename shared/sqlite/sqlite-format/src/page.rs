//! One page of a b-tree.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 1 | kind: 2 interior index, 5 interior table, 10 leaf index, 13 leaf table |
//! | 3 | 2 | cells |
//! | 8 | 4 | right-most child, interior pages only |
//! | 8 or 12 | 2 a cell | offsets of the cells, in key order |
//!
//! On page 1 this header starts at byte 100. Cell offsets always count from the start of the page.

use std::borrow::Cow;

use maniac_base::{PageNo, read_varint};

use crate::header::HEADER_LEN;
use crate::{Cell, FormatError};

/// The offset of the cell count in a page's header.
const OFFSET_CELL_COUNT: usize = 3;
const LEAF_HEADER_LEN: usize = 8;
const INTERIOR_HEADER_LEN: usize = 12;
/// The bytes of a page number, with which an interior cell and an overflow page start.
pub(crate) const PAGE_NO_LEN: usize = 4;

/// Reads the big-endian page number at an offset.
#[inline(always)]
pub(crate) fn page_no_at(bytes: &[u8], offset: usize) -> PageNo {
    let bytes = &bytes[offset..offset + PAGE_NO_LEN];
    PageNo(u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
}

/// The type of a b-tree page. WITHOUT ROWID tables are stored as index b-trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageKind {
    /// Contains index entries and child pointers.
    InteriorIndex,
    /// Contains rowids and child pointers.
    InteriorTable,
    /// Contains index entries.
    LeafIndex,
    /// Contains table rows.
    LeafTable,
}

impl PageKind {
    /// Decodes the first byte of a b-tree page's header, or returns `None` if it is invalid.
    pub fn from_byte(byte: u8) -> Option<PageKind> {
        Some(match byte {
            2 => PageKind::InteriorIndex,
            5 => PageKind::InteriorTable,
            10 => PageKind::LeafIndex,
            13 => PageKind::LeafTable,
            _ => return None,
        })
    }

    /// Returns true if the page has no children.
    pub fn is_leaf(self) -> bool {
        matches!(self, PageKind::LeafIndex | PageKind::LeafTable)
    }

    /// Returns true if the page belongs to a table b-tree.
    pub fn is_table(self) -> bool {
        matches!(self, PageKind::InteriorTable | PageKind::LeafTable)
    }
}

/// A b-tree page with a validated header. Cells are validated when they are accessed.
#[derive(Clone, Debug)]
pub struct TreePage<'s> {
    no: PageNo,
    bytes: Cow<'s, [u8]>,
    kind: PageKind,
    cells: usize,
    /// Where the array of cell offsets starts.
    pointers: usize,
    usable: usize,
}

impl<'s> TreePage<'s> {
    /// Parses the page header. `usable` is the page size without the reserved bytes.
    ///
    /// # Errors
    /// [`FormatError::Malformed`] if the page type or the cell count is invalid.
    pub fn parse(
        no: PageNo,
        bytes: Cow<'s, [u8]>,
        usable: usize,
    ) -> Result<TreePage<'s>, FormatError> {
        let start = if no.0 == 1 { HEADER_LEN } else { 0 };
        let Some(kind) = PageKind::from_byte(bytes[start]) else {
            return Err(FormatError::malformed(no, start, "not a b-tree page"));
        };
        let count_at = start + OFFSET_CELL_COUNT;
        let cells = usize::from(u16::from_be_bytes([bytes[count_at], bytes[count_at + 1]]));
        let header_len = if kind.is_leaf() {
            LEAF_HEADER_LEN
        } else {
            INTERIOR_HEADER_LEN
        };
        let pointers = start + header_len;
        // Each cell has an offset of two bytes.
        if pointers + 2 * cells > usable {
            return Err(FormatError::malformed(
                no,
                count_at,
                "more cells than the page has room for",
            ));
        }
        Ok(TreePage {
            no,
            bytes,
            kind,
            cells,
            pointers,
            usable,
        })
    }

    /// Returns the page number.
    pub fn no(&self) -> PageNo {
        self.no
    }

    /// Returns the page type.
    pub fn kind(&self) -> PageKind {
        self.kind
    }

    /// Returns the number of cells.
    pub fn cell_count(&self) -> usize {
        self.cells
    }

    /// Returns the number of child pages, which is 0 for a leaf.
    pub fn child_count(&self) -> usize {
        if self.kind.is_leaf() {
            0
        } else {
            self.cells + 1
        }
    }

    /// Returns child `i`, counted from the left.
    ///
    /// # Errors
    /// [`FormatError::Malformed`] if the cell is invalid or lies outside the page.
    pub fn child(&self, i: usize) -> Result<PageNo, FormatError> {
        let offset = if i == self.cells {
            // The right-most child is the last field of the page's header.
            self.pointers - PAGE_NO_LEN
        } else {
            self.cell_offset(i)?
        };
        Ok(page_no_at(&self.bytes, offset))
    }

    /// Returns the key of cell `i` of an interior table page: the upper bound of its child's
    /// rowids.
    ///
    /// # Errors
    /// [`FormatError::Malformed`] if the cell is invalid or lies outside the page.
    pub fn interior_rowid(&self, i: usize) -> Result<i64, FormatError> {
        let offset = self.cell_offset(i)?;
        let (rowid, _) = read_varint(&self.bytes[offset + PAGE_NO_LEN..self.usable])
            .ok_or_else(|| FormatError::malformed(self.no, offset, "a cell is truncated"))?;
        Ok(rowid as i64)
    }

    /// Iterates over the children from left to right. An item fails like [`TreePage::child`].
    pub fn children(&self) -> impl Iterator<Item = Result<PageNo, FormatError>> + '_ {
        (0..self.child_count()).map(|i| self.child(i))
    }

    /// Returns the unvalidated cell pointer array, with two big-endian bytes per cell.
    pub fn cell_offsets(&self) -> &[[u8; 2]] {
        self.bytes[self.pointers..self.pointers + 2 * self.cells]
            .as_chunks()
            .0
    }

    /// Returns the offset after the cell pointer array.
    pub(crate) fn pointers_end(&self) -> usize {
        self.pointers + 2 * self.cells
    }

    /// Returns the byte offset of cell `i`.
    ///
    /// # Errors
    /// [`FormatError::Malformed`] if the cell is invalid or lies outside the page.
    fn cell_offset(&self, i: usize) -> Result<usize, FormatError> {
        let at = self.pointers + 2 * i;
        let offset = usize::from(u16::from_be_bytes([self.bytes[at], self.bytes[at + 1]]));
        // Four bytes hold the child of an interior cell, and are the smallest cell that SQLite
        // writes.
        if offset < self.pointers + 2 * self.cells || offset + 4 > self.usable {
            return Err(FormatError::malformed(
                self.no,
                at,
                "a cell lies outside its page",
            ));
        }
        Ok(offset)
    }

    /// Parses cell `i`. The page must not be an interior table page, whose cells have no payload.
    ///
    /// # Errors
    /// [`FormatError::Malformed`] if the cell is invalid or lies outside the page.
    #[inline(always)]
    pub fn cell(&self, i: usize) -> Result<Cell<'_>, FormatError> {
        debug_assert!(i < self.cells && self.kind != PageKind::InteriorTable);
        let offset = self.cell_offset(i)?;
        let malformed = |what| FormatError::malformed(self.no, offset, what);

        // A cell starts with a child if it is interior, the payload's length, and a table's rowid.
        let mut at = if self.kind == PageKind::InteriorIndex {
            offset + PAGE_NO_LEN
        } else {
            offset
        };
        let page = &self.bytes[..self.usable];
        let (len, n) = read_varint(&page[at..]).ok_or_else(|| malformed("a cell is truncated"))?;
        at += n;
        let mut rowid = 0;
        if self.kind == PageKind::LeafTable {
            let (value, n) =
                read_varint(&page[at..]).ok_or_else(|| malformed("a cell is truncated"))?;
            rowid = value as i64;
            at += n;
        }
        if len > i32::MAX as u64 {
            return Err(malformed("a payload is larger than SQLite allows"));
        }

        // The local part of the payload follows, and then the first overflow page if there is one.
        let len = len as usize;
        let local = local_len(len, self.usable, self.kind.is_table());
        let has_overflow = local < len;
        let link_len = if has_overflow { PAGE_NO_LEN } else { 0 };
        if at + local + link_len > self.usable {
            return Err(malformed("a cell reaches beyond its page"));
        }
        let overflow = if has_overflow {
            Some(page_no_at(page, at + local))
        } else {
            None
        };
        Ok(Cell {
            page: self.no,
            offset,
            rowid,
            len,
            local: &page[at..at + local],
            local_at: at,
            overflow,
        })
    }

    /// Parses the row or index entry at a byte offset.
    ///
    /// # Errors
    /// [`FormatError::Malformed`] if no such cell starts there, or if it is invalid.
    pub fn cell_at(&self, offset: usize) -> Result<Cell<'_>, FormatError> {
        let index = self
            .cell_offsets()
            .iter()
            .position(|cell| usize::from(u16::from_be_bytes(*cell)) == offset);
        match index {
            Some(index) if self.kind != PageKind::InteriorTable => self.cell(index),
            _ => Err(FormatError::malformed(
                self.no,
                offset,
                "no row starts here",
            )),
        }
    }

    /// Returns the raw page.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns how many bytes of a payload are stored in its cell (fileformat2.html, section 1.6).
fn local_len(len: usize, usable: usize, is_table: bool) -> usize {
    // The constants are those of the file format.
    let max = if is_table {
        usable - 35
    } else {
        (usable - 12) * 64 / 255 - 23
    };
    if len <= max {
        return len;
    }
    let min = (usable - 12) * 32 / 255 - 23;
    // Prefer the length with which the rest fills its overflow pages exactly.
    let spread = min + (len - min) % (usable - 4);
    if spread <= max { spread } else { min }
}
