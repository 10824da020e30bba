//! Builds a changeset from row references, or counts its rows.
//!
//! A commit logs [`RowReferences`](crate::RowReferences) in place of a changeset if its rows are
//! large.

use maniac_base::{PageNo, PageSource, read_varint};
use maniac_sqlite_format::{Cell, Database, FormatError, Schema, Selection, Table};

use crate::DiffError;
use crate::cell_list::CellReader;
use crate::encode::FIRST_VARIABLE_SERIAL;
use crate::extent::Extent;
use crate::overflow::Chains;
use crate::references::{RowPositions, decode};
use crate::row_counts::RowCounts;
use crate::row_diff::{RowDiffer, TableShape};
use crate::snapshots::TableFilter;
use crate::tracked_schema::{TrackedTable, tracked};

/// An overflow page starts with the number of the next one, which has this many bytes.
const LINK_BYTES: usize = 4;

/// Returns the changeset of a transaction, given its [`RowReferences`](crate::RowReferences) and
/// the snapshots before and after it. Only the schema and the referenced rows are read.
///
/// # Errors
/// [`DiffError::Old`] or [`DiffError::New`] if a snapshot cannot be read or is corrupt, or if the
/// references do not match it.
pub fn resolve_references(
    old: &dyn PageSource,
    new: &dyn PageSource,
    references: &[u8],
) -> Result<Vec<u8>, DiffError> {
    resolve_filtered(old, new, references, &mut |_, _| true)
}

/// Resolves like [`resolve_references`], but reads no values of the tables that `filter` rejects.
///
/// # Errors
/// See [`resolve_references`].
pub fn resolve_filtered(
    old: &dyn PageSource,
    new: &dyn PageSource,
    references: &[u8],
    filter: TableFilter<'_>,
) -> Result<Vec<u8>, DiffError> {
    let mut changeset = Vec::new();
    each_table(old, new, references, |rows| {
        if filter(rows.table, rows.extent()?) {
            let mut differ = rows.differ();
            rows.each(|old, new| differ.record(old, new))?;
            differ.finish(&mut changeset);
        }
        Ok(())
    })?;
    Ok(changeset)
}

/// Returns the tables of [`resolve_references`], each with the number of its changes. Values are
/// read only as far as needed to decide whether a row has changed.
///
/// # Errors
/// See [`resolve_references`].
pub fn count_references(
    old: &dyn PageSource,
    new: &dyn PageSource,
    references: &[u8],
) -> Result<Vec<(String, RowCounts)>, DiffError> {
    let mut counts = Vec::new();
    each_table(old, new, references, |rows| {
        let count = rows.count()?;
        if count.total() > 0 {
            counts.push((rows.table.name.to_string(), count));
        }
        Ok(())
    })?;
    Ok(counts)
}

/// Decodes the references, and calls `visit` with those of each table.
fn each_table(
    old: &dyn PageSource,
    new: &dyn PageSource,
    references: &[u8],
    mut visit: impl FnMut(ReferencedRows<'_, '_>) -> Result<(), DiffError>,
) -> Result<(), DiffError> {
    let open = |source| {
        Database::open(source)?.ok_or(FormatError::malformed(
            PageNo(1),
            0,
            "the database is empty",
        ))
    };
    let old = &open(old).map_err(DiffError::Old)?;
    let new = &open(new).map_err(DiffError::New)?;
    let tables = decode(references)?;
    // Read only the definitions of the referenced tables. A transaction with references does not
    // change the schema, so they are valid for both snapshots.
    let schema = Schema::read_part(new, &[], tables.iter().map(|table| table.name))
        .map_err(DiffError::New)?;
    for referenced in tables {
        let Some(table) = schema.table(referenced.name) else {
            return Err(DiffError::New(FormatError::Schema {
                table: referenced.name.to_owned(),
                reason: "it does not exist".into(),
            }));
        };
        let positions = referenced.rows;
        // The shape says how to decode the rows into the columns of a changeset.
        let TrackedTable { table, shape } =
            &tracked(table, new, Selection::Changeset).map_err(DiffError::New)?;
        visit(ReferencedRows {
            table,
            shape,
            old,
            new,
            positions,
            chains: Chains::default(),
        })?;
    }
    Ok(())
}

/// The referenced rows of one table.
struct ReferencedRows<'a, 's> {
    table: &'a Table,
    shape: &'a TableShape,
    old: &'a Database<'s>,
    new: &'a Database<'s>,
    positions: Vec<RowPositions>,
    chains: Chains,
}

impl<'s> ReferencedRows<'_, 's> {
    fn differ(&self) -> RowDiffer<'_, 's> {
        RowDiffer::new(self.shape, Some(self.old), Some(self.new), &self.chains)
    }

    /// Calls `visit` with the old and the new cell of each row. One is `None` for an insert or a
    /// delete.
    fn each(
        &self,
        mut visit: impl FnMut(Option<&Cell<'_>>, Option<&Cell<'_>>) -> Result<(), DiffError>,
    ) -> Result<(), DiffError> {
        let mut before = CellReader::new(Some(self.old));
        let mut after = CellReader::new(Some(self.new));
        for row in &self.positions {
            let old = before.cell_at(row.old).map_err(DiffError::Old)?;
            let new = after.cell_at(row.new).map_err(DiffError::New)?;
            visit(old.as_ref(), new.as_ref())?;
        }
        Ok(())
    }

    /// Returns the number of referenced rows and their total size, without reading overflow pages.
    fn extent(&self) -> Result<Extent, DiffError> {
        let mut bytes = 0;
        self.each(|old, new| {
            bytes += old
                .iter()
                .chain(&new)
                .map(|cell| cell.len as u64)
                .sum::<u64>();
            Ok(())
        })?;
        Ok(Extent {
            rows: self.positions.len() as u64,
            bytes,
        })
    }

    /// Counts the changes by operation, and decodes only the rows for which that is necessary.
    fn count(&self) -> Result<RowCounts, DiffError> {
        // With a key other than the rowid, a deleted and an inserted row may be the same row. Only
        // the differ can pair those.
        let may_move = !self.shape.by_rowid
            && self.positions.iter().any(|row| row.old.is_some())
            && self.positions.iter().any(|row| row.new.is_some());
        let mut differ = self.differ();
        let mut count = RowCounts::default();
        let mut others = Vec::new();
        self.each(|old, new| {
            match old.zip(new) {
                None if !may_move && old.is_some() => count.deletes += 1,
                None if !may_move => count.inserts += 1,
                // Comparing the bytes suffices, and avoids building both values in memory.
                Some((old, new)) if self.only_blob_may_differ(old, new) => {
                    count.updates += u64::from(self.overflow_differs(old, new)?);
                }
                _ => differ.record(old, new)?,
            }
            Ok(())
        })?;
        differ.finish(&mut others);
        Ok(count.with(&others))
    }

    /// Returns true if two cells are equal, and only a blob outside the key overflows.
    fn only_blob_may_differ(&self, old: &Cell<'_>, new: &Cell<'_>) -> bool {
        (old.len, old.local) == (new.len, new.local)
            && trailing_blob(new.local).is_some_and(|(field, len)| {
                len >= (new.len - new.local.len()) as u64 && self.shape.is_plain_field(field)
            })
    }

    /// Compares the overflow pages of two equally long payloads, up to their first difference.
    fn overflow_differs(&self, old: &Cell<'_>, new: &Cell<'_>) -> Result<bool, DiffError> {
        let (Some(mut from), Some(mut to)) = (old.overflow, new.overflow) else {
            return Ok(false);
        };
        let len = new.len - new.local.len();
        let capacity = self.new.header().usable - LINK_BYTES;
        // A corrupt length must not make the loop below run for too long.
        if len / capacity > self.new.page_count() as usize {
            let error = FormatError::malformed(
                new.page,
                new.offset,
                "a payload is larger than the database",
            );
            return Err(DiffError::New(error));
        }
        for done in (0..len).step_by(capacity) {
            let before = self
                .old
                .page(from, old.page, old.offset)
                .map_err(DiffError::Old)?;
            let after = self
                .new
                .page(to, new.page, new.offset)
                .map_err(DiffError::New)?;
            let end = LINK_BYTES + capacity.min(len - done);
            if before.get(LINK_BYTES..end) != after.get(LINK_BYTES..end) {
                return Ok(true);
            }
            let next_page =
                |page: &[u8]| PageNo(u32::from_be_bytes([page[0], page[1], page[2], page[3]]));
            from = next_page(&before);
            to = next_page(&after);
        }
        Ok(false)
    }
}

/// Returns the index and the length of a record's last field, if that is a blob and `start` has the
/// record's whole header.
fn trailing_blob(start: &[u8]) -> Option<(usize, u64)> {
    // A record's header is its own length, followed by one "serial type" for each field.
    let (header_len, length) = read_varint(start)?;
    let mut types = start.get(length..usize::try_from(header_len).ok()?)?;
    let mut field = 0;
    loop {
        let (serial, length) = read_varint(types)?;
        types = &types[length..];
        if types.is_empty() {
            // From 12 on, an even type is a blob of (type - 12) / 2 bytes.
            let is_blob = serial >= FIRST_VARIABLE_SERIAL && serial.is_multiple_of(2);
            if !is_blob {
                return None;
            }
            return Some((field, (serial - FIRST_VARIABLE_SERIAL) / 2));
        }
        field += 1;
    }
}
