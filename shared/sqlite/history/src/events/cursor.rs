//! Looks up rows of one table by key.
//!
//! Change events carry whole rows, but an update in a changeset has only the changed columns, so
//! the others are read here. A row is a slice with a value for each column that is not generated.

use std::sync::Arc;

use maniac_base::Value;
use maniac_sqlite_format::{
    Database, FormatError, RecordFields, RowLayout, Schema, Selection, TreePage, full_payload,
};
use maniac_store::Snapshot;

use super::table::EventTable;

/// The number of cells after the previous row that are tried before a seek from the root.
const NEARBY_CELLS: usize = 4;

/// Looks up rows of a table. It remembers its leaf, because a changeset lists its updates in the
/// order of the b-tree.
pub(crate) struct RowCursor<'s> {
    pub database: Database<'s>,
    table: Arc<EventTable>,
    layout: RowLayout,
    /// The page and the cell index of the previous row.
    previous: Option<(TreePage<'s>, usize)>,
    payload: Vec<u8>,
    fields: RecordFields,
}

impl<'s> RowCursor<'s> {
    /// Returns `None` if the database is empty.
    pub(crate) fn open(
        snapshot: &'s Snapshot,
        table: &Arc<EventTable>,
    ) -> Result<Option<RowCursor<'s>>, FormatError> {
        let Some(database) = Database::open(snapshot)? else {
            return Ok(None);
        };
        let encoding = database.header().encoding;
        Ok(Some(RowCursor {
            database,
            table: table.clone(),
            layout: RowLayout::new(&table.definition, encoding, Selection::Changeset),
            previous: None,
            payload: Vec::new(),
            fields: RecordFields::default(),
        }))
    }

    /// Returns the row with the rowid, or else with the key of the row `keyed`. It may miss the row
    /// if the key has a collation of the application's own.
    pub(crate) fn seek(
        &mut self,
        schema: &Schema,
        rowid: Option<i64>,
        keyed: &[Value<'_>],
    ) -> Result<Option<Vec<Value<'_>>>, FormatError> {
        let EventTable {
            definition, key, ..
        } = &*self.table;
        let rowid = match rowid {
            // The key is an INTEGER PRIMARY KEY, which is the rowid.
            None if definition.rowid_alias.is_some() => keyed[key[0]].as_integer(),
            rowid => rowid,
        };
        self.previous = match rowid {
            Some(rowid) => {
                let previous = self.previous.take();
                match previous.and_then(|previous| nearby(previous, rowid)) {
                    Some(cell) => Some(cell),
                    None => self.database.seek(definition.root, rowid)?,
                }
            }
            None => {
                let key: Vec<_> = key
                    .iter()
                    .map(|index| keyed[*index].clone().into_owned())
                    .collect();
                self.database.seek_row(schema, definition, &key)?
            }
        };
        let Some((page, index)) = &self.previous else {
            return Ok(None);
        };

        let cell = page.cell(*index)?;
        self.payload.clear();
        self.payload
            .extend_from_slice(&full_payload(&self.database, &cell)?);
        self.fields
            .parse(&self.payload)
            .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
        let row: Vec<_> = self
            .layout
            .row(cell.rowid, &self.payload, &self.fields)
            .values()
            .collect();
        // The seek compares by the key's collation, so check that the values are exactly equal.
        let is_match = rowid.is_some() || key.iter().all(|index| row[*index] == keyed[*index]);
        Ok(is_match.then_some(row))
    }
}

/// Looks for a rowid in the few cells that follow the cell `previous` of a leaf.
fn nearby((page, previous): (TreePage<'_>, usize), rowid: i64) -> Option<(TreePage<'_>, usize)> {
    let mut candidates = (previous + 1..page.cell_count()).take(NEARBY_CELLS);
    let index = candidates.find(|index| page.cell(*index).is_ok_and(|cell| cell.rowid == rowid))?;
    Some((page, index))
}
