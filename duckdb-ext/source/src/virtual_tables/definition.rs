//! Describes where the columns of a virtual table are stored.

use std::ops::Range;
use std::sync::Arc;

use maniac_model::source::SourceTable;
use maniac_sqlite_format::Table;

// The sizes of an R*Tree entry's rowid, and of each of its coordinates.
const ROWID_BYTES: usize = 8;
const COORDINATE_BYTES: usize = 4;

/// A virtual table whose rows can be read. Its first column is its key.
pub(crate) struct VirtualTable {
    pub source: SourceTable,
    /// The CREATE VIRTUAL TABLE statement.
    pub sql: String,
    /// The shadow table that has one row for each row of the virtual table, with the same rowid.
    pub directory: Arc<Table>,
    /// The directory's b-tree, declared with the virtual table's key, for lookups.
    pub keyed: Table,
    /// One for each column.
    pub locations: Vec<ColumnStorage>,
}

/// The storage of one column.
pub(crate) enum ColumnStorage {
    /// A column of the directory.
    Directory(usize),
    /// A column of a table with the same rowids. A missing row means NULL.
    Auxiliary { table: Arc<Table>, column: usize },
    /// A column of the row's chunk in sqlite-vec.
    Partition { chunks: Arc<Table>, column: usize },
    /// The row's slot in the blob that `table` has for each of the `chunks` of sqlite-vec.
    Slot {
        chunks: Arc<Table>,
        table: Arc<Table>,
        slot: VecEncoding,
    },
    /// Coordinate `index` of the `count` in the row's entry in an R*Tree node.
    Coordinate {
        nodes: Arc<Table>,
        index: usize,
        count: usize,
        is_integer: bool,
    },
}

/// The encoding of a value in a chunk of sqlite-vec. Numbers are little-endian.
pub(crate) enum VecEncoding {
    /// A vector of this many bytes.
    Vector(usize),
    /// One bit, starting with the lowest of each byte.
    Boolean,
    Integer,
    Real,
    /// A length of 4 bytes, and 12 bytes of text. This table has the longer texts by rowid.
    Text(Arc<Table>),
}

impl VecEncoding {
    /// Returns the bytes of a chunk that contain the slot with this index.
    pub(crate) fn range(&self, index: usize) -> Range<usize> {
        let size = match self {
            VecEncoding::Boolean => return index / 8..index / 8 + 1,
            VecEncoding::Vector(size) => *size,
            VecEncoding::Integer | VecEncoding::Real => 8,
            VecEncoding::Text(_) => 16,
        };
        index.saturating_mul(size)..index.saturating_add(1).saturating_mul(size)
    }
}

/// Returns the rowid and the coordinates of each entry of an R*Tree node. A node has a depth and a
/// number of entries of 2 bytes each. An entry has a rowid of 8 bytes and `coordinates` numbers of
/// 4 bytes. All are big-endian.
pub(crate) fn node_entries(
    node: &[u8],
    coordinates: usize,
) -> impl Iterator<Item = (i64, &[[u8; COORDINATE_BYTES]])> {
    // A node that is too short for its header has no entries.
    let (&[_, _, high, low], entries) = node.split_first_chunk().unwrap_or((&[0; 4], &[]));
    let entries = entries
        .chunks_exact(ROWID_BYTES + COORDINATE_BYTES * coordinates)
        .take(u16::from_be_bytes([high, low]).into());
    entries
        .filter_map(<[u8]>::split_first_chunk)
        .map(|(rowid, rest)| (i64::from_be_bytes(*rowid), rest.as_chunks().0))
}
