//! Assembles the rows of a virtual table from its [shadow tables](super).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::Range;
use std::sync::Arc;

use maniac_base::PageNo;
use maniac_model::source::{Row, Value};
use maniac_sqlite_format::{
    Cell, Database, FormatError, RecordFields, RowLayout, Schema, Selection, Table, TreePage,
    chain, full_payload,
};

use super::definition::{ColumnStorage, VecEncoding, VirtualTable, node_entries};

type Result<T> = std::result::Result<T, FormatError>;

/// The most overflow chains that a reader remembers. A chunk of 6 MB has a chain of 6 KB.
const MAX_CHAINS: usize = 8192;

/// An overflow page starts with the number of the next one.
const NEXT_PAGE_BYTES: usize = 4;
/// The serial type of a blob is this number plus twice its length.
const FIRST_BLOB_TYPE: usize = 12;

/// The directory's columns that locate a row in an R*Tree, and in sqlite-vec.
const NODE: usize = 1;
const CHUNK: usize = 2;
const OFFSET: usize = 3;

/// Reads rows by rowid. All calls must pass the same version of the database.
pub(crate) struct RowReader {
    schema: Arc<Schema>,
    table: Arc<VirtualTable>,
    /// Overflow chains by their first page, so that a slot is read without the rest of its chunk.
    chains: HashMap<PageNo, Vec<PageNo>>,
}

impl RowReader {
    pub(crate) fn new(schema: &Arc<Schema>, table: &Arc<VirtualTable>) -> RowReader {
        RowReader {
            schema: schema.clone(),
            table: table.clone(),
            chains: HashMap::new(),
        }
    }

    /// Returns a whole row, if it exists.
    pub(crate) fn row(&mut self, db: &Database<'_>, rowid: i64) -> Result<Option<Row>> {
        let Some(entry) = stored_row(db, &self.table.directory, rowid)? else {
            return Ok(None);
        };
        let mut row = Vec::with_capacity(self.table.locations.len());
        for column in 0..self.table.locations.len() {
            row.push(self.value(db, &entry, column)?);
        }
        Ok(Some(row))
    }

    /// Returns a column of the row that has this `entry` in the directory.
    pub(crate) fn value(
        &mut self,
        db: &Database<'_>,
        entry: &[Value],
        column: usize,
    ) -> Result<Value> {
        let definition = self.table.clone();
        let corrupt = || FormatError::Schema {
            table: definition.source.name.to_string(),
            reason: format!(
                "its shadow tables lack a value of column {}",
                definition.source.columns[column].name
            ),
        };
        let integer = |index: usize| entry[index].as_integer().ok_or_else(corrupt);
        // `None` means that the shadow tables lack the value, which is reported as corruption
        // below.
        let value = match &definition.locations[column] {
            ColumnStorage::Directory(column) => Some(entry[*column].clone()),
            ColumnStorage::Auxiliary { table, column } => Some(
                stored_row(db, table, integer(0)?)?
                    .map_or(Value::Null, |mut row| row.swap_remove(*column)),
            ),
            ColumnStorage::Partition { chunks, column } => {
                stored_row(db, chunks, integer(CHUNK)?)?.map(|mut row| row.swap_remove(*column))
            }
            ColumnStorage::Coordinate {
                nodes,
                index,
                count,
                is_integer,
            } => {
                let rowid = integer(0)?;
                let node = last_blob(db, nodes, integer(NODE)?)?;
                let bytes = node_entries(&node, *count)
                    .find(|(entry_rowid, _)| *entry_rowid == rowid)
                    .map(|(_, coordinates)| coordinates[*index]);
                bytes.map(|bytes| {
                    if *is_integer {
                        Value::Integer(i32::from_be_bytes(bytes).into())
                    } else {
                        real(f32::from_be_bytes(bytes).into())
                    }
                })
            }
            // A chunk may have megabytes, so read only the bytes of this row's slot.
            ColumnStorage::Slot { table, slot, .. } => {
                let index = usize::try_from(integer(OFFSET)?).map_err(|_| corrupt())?;
                let (page, at) = db.seek(table.root, integer(CHUNK)?)?.ok_or_else(corrupt)?;
                let cell = page.cell(at)?;
                let range = within_last_field(&cell, slot.range(index)).ok_or_else(corrupt)?;
                let bytes = self.payload_part(db, &cell, range)?;
                match slot {
                    VecEncoding::Vector(_) => Some(Value::Blob(bytes.into())),
                    VecEncoding::Boolean => bytes
                        .first()
                        .map(|byte| Value::Integer(((byte >> (index % 8)) & 1).into())),
                    VecEncoding::Integer => bytes
                        .first_chunk()
                        .map(|bytes| Value::Integer(i64::from_le_bytes(*bytes))),
                    VecEncoding::Real => bytes
                        .first_chunk()
                        .map(|bytes| real(f64::from_le_bytes(*bytes))),
                    VecEncoding::Text(texts) => {
                        let (length, prefix) = bytes.split_first_chunk().ok_or_else(corrupt)?;
                        match prefix.get(..u32::from_le_bytes(*length) as usize) {
                            Some(text) => Some(Value::Text(text.to_vec().into())),
                            // The text is longer than its slot, so another table has it.
                            None => {
                                let position = db.seek_row(&self.schema, texts, &entry[..1])?;
                                decode(db, texts, position)?.and_then(|mut row| row.pop())
                            }
                        }
                    }
                }
            }
        };
        value.ok_or_else(corrupt)
    }

    /// Reads a range that lies within the cell's payload.
    fn payload_part(
        &mut self,
        db: &Database<'_>,
        cell: &Cell<'_>,
        range: Range<usize>,
    ) -> Result<Vec<u8>> {
        // Take the part of the range that is in the page itself, and then the rest from the chain.
        let local = cell.local.len();
        let mut bytes = cell.local[range.start.min(local)..range.end.min(local)].to_vec();
        let first = match cell.overflow {
            Some(first) if range.end > local => first,
            _ => return Ok(bytes),
        };

        if self.chains.len() >= MAX_CHAINS {
            self.chains.clear();
        }
        let pages = match self.chains.entry(first) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(chain(db, cell)?),
        };
        let capacity = db.header().usable - NEXT_PAGE_BYTES;
        while bytes.len() < range.len() {
            // This is the next byte's offset within the overflow pages.
            let at = range.start + bytes.len() - local;
            // The chain is cached by its first page, so one that is too short was another row's.
            let shared = || FormatError::malformed(first, 0, "two rows share an overflow page");
            let page = db.page(
                *pages.get(at / capacity).ok_or_else(shared)?,
                cell.page,
                cell.offset,
            )?;
            let rest = &page[NEXT_PAGE_BYTES + at % capacity..NEXT_PAGE_BYTES + capacity];
            bytes.extend_from_slice(&rest[..rest.len().min(range.len() - bytes.len())]);
        }
        Ok(bytes)
    }
}

/// Returns a real value, or NULL for a NaN, which is how SQLite reads it.
fn real(number: f64) -> Value {
    if number.is_nan() {
        Value::Null
    } else {
        Value::Real(number)
    }
}

/// Converts a range of the blob in a record `(integer, blob)` to a range of the payload. Returns
/// `None` if the record has another form, or the range is empty or exceeds the blob.
fn within_last_field(cell: &Cell<'_>, range: Range<usize>) -> Option<Range<usize>> {
    // The header has its own size, the integer's serial type, and then the blob's as a varint.
    let varint = cell.local.get(2..usize::from(*cell.local.first()?))?;
    let serial = varint
        .iter()
        .fold(0, |serial, byte| (serial << 7) | usize::from(byte & 0x7f));
    let length = serial.checked_sub(FIRST_BLOB_TYPE)? / 2;
    let start = cell.len.checked_sub(length)?;
    (!range.is_empty() && range.end <= length).then(|| start + range.start..start + range.end)
}

/// Returns the blob in a row's last column. It is empty if the row is missing.
pub(crate) fn last_blob(db: &Database<'_>, table: &Table, rowid: i64) -> Result<Vec<u8>> {
    match stored_row(db, table, rowid)?.and_then(|mut row| row.pop()) {
        Some(Value::Blob(bytes)) => Ok(bytes.into_owned()),
        _ => Ok(Vec::new()),
    }
}

/// Returns the row of a shadow table with this rowid, if it exists.
fn stored_row(db: &Database<'_>, table: &Table, rowid: i64) -> Result<Option<Row>> {
    decode(db, table, db.seek(table.root, rowid)?)
}

/// Decodes the row at a page and a cell index. A search that has found nothing gives `None`.
fn decode(
    db: &Database<'_>,
    table: &Table,
    position: Option<(TreePage<'_>, usize)>,
) -> Result<Option<Row>> {
    let Some((page, index)) = position else {
        return Ok(None);
    };
    let cell = page.cell(index)?;
    let payload = full_payload(db, &cell)?;
    let mut fields = RecordFields::default();
    fields
        .parse(&payload)
        .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
    let layout = RowLayout::new(table, db.header().encoding, Selection::Stored);
    Ok(Some(
        layout
            .row(cell.rowid, &payload, &fields)
            .values()
            .map(maniac_base::Value::into_owned)
            .collect(),
    ))
}
