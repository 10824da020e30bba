//! Reports all rows of a table.
//!
//! The rows become change events, for a snapshot or for a table that was created, dropped or
//! altered. They are read in chunks, so that memory stays bounded.

use std::collections::VecDeque;
use std::sync::Arc;

use maniac_base::Value;
use maniac_sqlite_format::{Database, FormatError, Rows, Schema, Selection, WalkPosition};
use maniac_store::Snapshot;

use super::cursor::RowCursor;
use super::rows::{CHUNK_BYTES, Change, push};
use super::table::EventTable;
use super::unit_check::UnitCheck;
use crate::HistoryError;
use crate::schemas::schema_failed;

/// A scan releases the mapped pages after this many chunks.
const CHUNKS_PER_RELEASE: usize = 512;

/// A version of the database, with its schema.
#[derive(Clone)]
pub(crate) struct DatabaseVersion {
    pub snapshot: Arc<Snapshot>,
    pub schema: Arc<Schema>,
}

/// Reports each row of a table as read, created or deleted.
pub(crate) struct TableScan {
    state: DatabaseVersion,
    table: Arc<EventTable>,
    /// Debezium's letter for each row: `r` (read), `c` (created) or `d` (deleted).
    op: &'static str,
    /// The table on the other side of a change of its columns.
    counterpart: Option<(DatabaseVersion, Arc<EventTable>)>,
    /// Where the next chunk starts, or `None` before the first.
    position: Option<WalkPosition>,
    chunks: usize,
    /// Checks that the numbers in a column of times all seem to have one unit.
    units: UnitCheck,
}

impl TableScan {
    pub(crate) fn new(
        state: &DatabaseVersion,
        table: &Arc<EventTable>,
        op: &'static str,
    ) -> TableScan {
        TableScan {
            state: state.clone(),
            table: table.clone(),
            op,
            counterpart: None,
            position: None,
            chunks: 0,
            units: UnitCheck::default(),
        }
    }

    /// Excepts the rows that are also in a table with the same key. A scan that deletes skips
    /// them, and one that creates reports them as updated.
    pub(crate) fn except(self, state: &DatabaseVersion, table: &Arc<EventTable>) -> TableScan {
        TableScan {
            counterpart: Some((state.clone(), table.clone())),
            ..self
        }
    }

    /// Appends some rows. Returns false once the table has no more.
    pub(crate) fn read(&mut self, out: &mut VecDeque<Change>) -> Result<bool, HistoryError> {
        let snapshot = &*self.state.snapshot;
        let table = &self.table;
        self.chunks += 1;
        if self.chunks.is_multiple_of(CHUNKS_PER_RELEASE) {
            // Drop the pages that were read from this process's resident memory.
            snapshot.release();
            if let Some((state, _)) = &self.counterpart {
                state.snapshot.release();
            }
        }

        // Continue where the previous chunk has ended.
        let unreadable = |error| schema_failed(snapshot.version())(error);
        // An empty database has no rows.
        let Some(database) = Database::open(snapshot).map_err(unreadable)? else {
            return Ok(false);
        };
        let mut rows =
            Rows::new(&database, &table.definition, Selection::Changeset).map_err(unreadable)?;
        if let Some(position) = &self.position {
            rows.resume(position).map_err(unreadable)?;
        }
        // The counterpart is the table's other version, in which each row is looked up by its key.
        let mut cursors = None;
        if let Some((state, other)) = &self.counterpart {
            let scanned = RowCursor::open(snapshot, table).map_err(unreadable)?;
            let counterpart = RowCursor::open(&state.snapshot, other).map_err(unreadable)?;
            cursors = scanned.zip(counterpart);
        }

        let mut bytes = 0;
        while bytes < CHUNK_BYTES {
            let Some(row) = rows.next().map_err(unreadable)? else {
                return Ok(false);
            };
            let values: Vec<Value<'_>> = row.values().collect();
            if self.op != "d" {
                // Fail if a column of times seems to hold both seconds and milliseconds.
                self.units.check(snapshot, table, &values)?;
            }
            let rowid = table.needs_rowid(&values).then_some(row.rowid);
            let scanned = Some((table, &values[..]));
            let shared_row = match &mut cursors {
                Some(cursors) => self.find(cursors, rowid, &values).map_err(unreadable)?,
                None => None,
            };
            bytes += match (self.op, shared_row.zip(self.counterpart.as_ref())) {
                // The other table's scan reports this row. It still counts towards the chunk.
                ("d", Some(_)) => size_of_val(&values[..]),
                ("d", None) => push(out, "d", rowid, [scanned, None])?,
                // The old table has this row too, so it is updated instead of created.
                (_, Some((before, (_, old)))) => {
                    push(out, "u", rowid, [Some((old, &before)), scanned])?
                }
                (op, None) => push(out, op, rowid, [None, scanned])?,
            };
        }
        self.position = rows.position();
        Ok(true)
    }

    /// Returns the counterpart's row with the same key. A seek can miss a row, so it must succeed
    /// in both tables. Then the scans of the two tables agree on the rows that they share.
    fn find<'c>(
        &self,
        (scanned, counterpart): &'c mut (RowCursor<'_>, RowCursor<'_>),
        rowid: Option<i64>,
        row: &[Value<'_>],
    ) -> Result<Option<Vec<Value<'c>>>, FormatError> {
        if scanned.seek(&self.state.schema, rowid, row)?.is_none() {
            return Ok(None);
        }
        let Some((state, other)) = &self.counterpart else {
            return Ok(None);
        };
        // The key's columns may have other positions in the counterpart.
        let mut keyed = vec![Value::Null; other.width()];
        for (to, from) in other.key.iter().zip(&self.table.key) {
            keyed[*to] = row[*from].clone();
        }
        let other_row = counterpart.seek(&state.schema, rowid, &keyed)?;
        // The two are the same row only if both are identified by rowid, or both by key.
        Ok(other_row.filter(|other_row| other.needs_rowid(other_row) == rowid.is_some()))
    }
}
