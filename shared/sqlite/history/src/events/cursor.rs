//! Looks up rows of one table by key.

use std::sync::Arc;

use maniac_base::Value;
use maniac_sqlite_format::{
    Database, FormatError, RecordFields, RowLayout, Schema, Selection, TreePage, full_payload,
};
use maniac_store::Snapshot;

use super::table::EventTable;

/// The number of cells after the previous row that are tried before a seek from the root.
const NEARBY_CELLS: usize = 4;

/// Remembers its leaf, because a changeset lists its updates in the order of the b-tree.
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
        Ok(Database::open(snapshot)?.map(|database| RowCursor {
            database,
            table: table.clone(),
            layout: RowLayout::new(
                &table.definition,
                database.header().encoding,
                Selection::Changeset,
            ),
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
        let rowid = rowid.or_else(|| {
            definition
                .rowid_alias
                .and_then(|_| keyed[key[0]].as_integer())
        });
        self.previous = match rowid {
            Some(rowid) => match self
                .previous
                .take()
                .and_then(|previous| nearby(previous, rowid))
            {
                None => self.database.seek(definition.root, rowid)?,
                found => found,
            },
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
        Ok(
            (rowid.is_some() || key.iter().all(|index| row[*index] == keyed[*index]))
                .then_some(row),
        )
    }
}

fn nearby((page, previous): (TreePage<'_>, usize), rowid: i64) -> Option<(TreePage<'_>, usize)> {
    let mut candidates = (previous + 1..page.cell_count()).take(NEARBY_CELLS);
    let index = candidates.find(|index| page.cell(*index).is_ok_and(|cell| cell.rowid == rowid))?;
    Some((page, index))
}
