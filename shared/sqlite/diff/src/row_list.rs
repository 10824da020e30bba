//! Lists changed rows by their positions, and encodes them later in pieces of bounded size.
//!
//! Listing decodes each row once, so it finds any corruption before a row is delivered. The pieces
//! have the changes of the whole changeset, in its order. See
//! docs/design/changes.md#large-transactions.
//!
//! A position names a cell by its page and its index. A row has *moved* if it keeps its primary key
//! but has another rowid or place in the b-tree.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use maniac_base::PageSource;
use maniac_changeset::{Op, Record, Writer};
use maniac_sqlite_format::Database;

use crate::DiffError;
use crate::cell_list::{CellId, CellList, CellReader};
use crate::overflow::Chains;
use crate::row_counts::RowCounts;
use crate::row_diff::{RowDiffer, TableShape};
use crate::table_pages::TablePages;

/// The positions of the rows that differ between two snapshots.
#[derive(Debug, Default)]
pub struct RowList {
    tables: VecDeque<TableList>,
}

impl RowList {
    /// A piece ends with its table, or with the row that gives it this many bytes.
    pub const PIECE_BYTES: usize = 4 << 20;

    /// Lists the changed rows of one table, if it has any.
    pub(crate) fn add(&mut self, pages: &TablePages<'_, '_>) -> Result<(), DiffError> {
        let mut table = TableList::scan(pages, &mut DeletedKeys::default())?;
        // With a key other than the rowid, a deleted and an inserted row may be the same row. Scan
        // again with the deleted keys to find such rows.
        if !pages.shape.by_rowid && !table.deleted.is_empty() && !table.inserted.is_empty() {
            let mut keys = DeletedKeys::read(pages, table.deleted)?;
            table = TableList::scan(pages, &mut keys)?;
            table.deleted = keys.without_moved(table.deleted);
        }
        if table.count().total() > 0 {
            self.tables.push_back(table);
        }
        Ok(())
    }

    /// Returns the name of each changed table and the numbers of its remaining rows.
    pub fn counts(&self) -> impl Iterator<Item = (&str, RowCounts)> {
        self.tables
            .iter()
            .map(|table| (table.shape.header().name, table.count()))
    }

    /// Keeps only the tables whose names `is_wanted` accepts.
    pub fn retain(&mut self, mut is_wanted: impl FnMut(&str) -> bool) {
        self.tables
            .retain(|table| is_wanted(table.shape.header().name));
    }

    /// Removes the next rows, and returns them as a changeset, or `None` if no row is left. The
    /// snapshots must be those that were compared.
    ///
    /// # Errors
    /// Fails if a page cannot be read. The list must then be discarded.
    pub fn next_piece(
        &mut self,
        old: &dyn PageSource,
        new: &dyn PageSource,
    ) -> Result<Option<Vec<u8>>, DiffError> {
        let Some(table) = self.tables.front_mut() else {
            return Ok(None);
        };
        let old = Database::open(old).map_err(DiffError::Old)?;
        let new = Database::open(new).map_err(DiffError::New)?;
        let mut piece = table.encode(old.as_ref(), new.as_ref())?;
        // A piece that is not full has exhausted the table's listed rows.
        if piece.len() < RowList::PIECE_BYTES {
            piece.append(&mut table.null_keys);
            self.tables.pop_front();
        }
        Ok(Some(piece))
    }
}

/// The changed rows of one table.
#[derive(Debug)]
struct TableList {
    shape: Arc<TableShape>,
    deleted: CellList,
    /// The old and the new cells of the updated rows, in the same order.
    updated_old: CellList,
    updated_new: CellList,
    inserted: CellList,
    /// The changeset of the rows whose declared key holds NULL. Few tables have any.
    null_keys: Vec<u8>,
}

impl TableList {
    /// Compares the rows. A new row is an update if `keys` has its key.
    fn scan(pages: &TablePages<'_, '_>, keys: &mut DeletedKeys) -> Result<TableList, DiffError> {
        let shape = pages.shape.clone();
        let mut differ = pages.differ();
        let mut old_cells = CellReader::new(pages.old.db);
        let mut deleted = CellList::default();
        let mut updated_old = CellList::default();
        let mut updated_new = CellList::default();
        let mut inserted = CellList::default();
        let mut before = Vec::new();
        let mut after = Vec::new();
        let mut null_keys = Vec::new();
        differ.walk(pages.diff, |differ, mut old, mut new, [old_id, new_id]| {
            if let Some(old) = old {
                differ.encode_old(old, &mut before)?;
            }
            if let Some(new) = new {
                differ.encode_new(new, &mut after)?;
            }
            if old.is_some() && new.is_some() && before == after {
                return Ok(());
            }

            // Rows whose key holds NULL are encoded at once instead of listed.
            if old.is_some() && shape.has_null_key(&before) {
                differ.record(old.take(), None)?;
            }
            if new.is_some() && shape.has_null_key(&after) {
                differ.record(None, new.take())?;
            }

            // Find the old row with the new row's key: in the same place, or among the deleted.
            let has_same_key =
                |before: &[u8]| shape.by_rowid || shape.key_of(before).eq(shape.key_of(&after));
            let mut origin = None;
            if old.is_some() {
                if new.is_some() && has_same_key(&before) {
                    origin = Some(old_id);
                } else {
                    deleted.push(old_id);
                }
            }
            if new.is_none() {
                return Ok(());
            }
            if origin.is_none() {
                // The closure leaves the matching old row in `before`.
                origin = keys.take(&shape, &after, |id| {
                    differ.encode_old(&old_cells.cell(id).map_err(DiffError::Old)?, &mut before)?;
                    Ok(has_same_key(&before))
                })?;
            }
            match origin {
                None => inserted.push(new_id),
                // The row has only moved, which is no change.
                Some(_) if before == after => {}
                Some(id) => {
                    updated_old.push(id);
                    updated_new.push(new_id);
                }
            }
            Ok(())
        })?;
        differ.finish(&mut null_keys);
        Ok(TableList {
            shape,
            deleted,
            updated_old,
            updated_new,
            inserted,
            null_keys,
        })
    }

    fn count(&self) -> RowCounts {
        RowCounts {
            inserts: self.inserted.count(),
            updates: self.updated_old.count(),
            deletes: self.deleted.count(),
        }
        .with(&self.null_keys)
    }

    /// Removes and encodes rows until a piece is full: deletes, then updates, then inserts.
    fn encode(
        &mut self,
        old: Option<&Database<'_>>,
        new: Option<&Database<'_>>,
    ) -> Result<Vec<u8>, DiffError> {
        // The differ only encodes rows here, so it needs no knowledge of changed overflow pages.
        let chains = Chains::default();
        let header = self.shape.header();
        let differ = RowDiffer::new(&self.shape, old, new, &chains);
        let mut old = CellReader::new(old);
        let mut new = CellReader::new(new);
        let mut writer = Writer::new();
        let mut before = Vec::new();
        let mut after = Vec::new();
        while writer.len() < RowList::PIECE_BYTES {
            let (from, to) = if let Some(deleted) = self.deleted.pop() {
                (Some(deleted), None)
            } else if let Some(updated) = self.updated_old.pop() {
                (Some(updated), self.updated_new.pop())
            } else {
                (None, self.inserted.pop())
            };
            // Each piece is a changeset of its own, and starts with the table's header.
            if writer.is_empty() && (from.is_some() || to.is_some()) {
                writer.table(&header);
            }
            if let Some(id) = from {
                differ.encode_old(&old.cell(id).map_err(DiffError::Old)?, &mut before)?;
            }
            if let Some(id) = to {
                differ.encode_new(&new.cell(id).map_err(DiffError::New)?, &mut after)?;
            }
            match (from, to) {
                (None, None) => break,
                (Some(_), None) => writer.whole_row(Op::Delete, &before),
                (None, Some(_)) => writer.whole_row(Op::Insert, &after),
                (Some(_), Some(_)) => {
                    let parsed = |record| {
                        Record::parse(record, header.columns()).expect("an encoded record")
                    };
                    writer.update(&header, parsed(&before), parsed(&after));
                }
            }
        }
        Ok(writer.take())
    }
}

/// The deleted rows of a table, sorted by the hashes of their keys. A row takes 16 bytes.
#[derive(Default)]
struct DeletedKeys(Vec<DeletedKey>);

struct DeletedKey {
    hash: u32,
    id: CellId,
    has_moved: bool,
}

fn key_hash(shape: &TableShape, record: &[u8]) -> u32 {
    let mut hasher = DefaultHasher::new();
    for field in shape.key_of(record) {
        hasher.write(field);
    }
    hasher.finish() as u32
}

impl DeletedKeys {
    /// Reads the deleted rows again to hash their keys.
    fn read(pages: &TablePages<'_, '_>, mut deleted: CellList) -> Result<DeletedKeys, DiffError> {
        let differ = pages.differ();
        let mut cells = CellReader::new(pages.old.db);
        let mut record = Vec::new();
        let mut keys = Vec::with_capacity(deleted.count() as usize);
        while let Some(id) = deleted.pop() {
            differ.encode_old(&cells.cell(id).map_err(DiffError::Old)?, &mut record)?;
            keys.push(DeletedKey {
                hash: key_hash(pages.shape, &record),
                id,
                has_moved: false,
            });
        }
        keys.sort_unstable_by_key(|key| key.hash);
        Ok(DeletedKeys(keys))
    }

    /// Finds the row with the key of `record`, and marks it as moved. `has_same_key` compares the
    /// key of a row whose hash matches.
    fn take(
        &mut self,
        shape: &TableShape,
        record: &[u8],
        mut has_same_key: impl FnMut(CellId) -> Result<bool, DiffError>,
    ) -> Result<Option<CellId>, DiffError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let hash = key_hash(shape, record);
        let first = self.0.partition_point(|key| key.hash < hash);
        for key in self.0[first..]
            .iter_mut()
            .take_while(|key| key.hash == hash)
        {
            if !key.has_moved && has_same_key(key.id)? {
                key.has_moved = true;
                return Ok(Some(key.id));
            }
        }
        Ok(None)
    }

    /// Removes the rows that have moved from a list of deleted rows.
    fn without_moved(mut self, mut deleted: CellList) -> CellList {
        self.0.retain(|key| key.has_moved);
        self.0.sort_unstable_by_key(|key| key.id);
        let mut remaining = CellList::default();
        while let Some(id) = deleted.pop() {
            if self.0.binary_search_by_key(&id, |key| key.id).is_err() {
                remaining.push(id);
            }
        }
        remaining
    }
}
