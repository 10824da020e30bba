//! Reads the whole rows that a changeset names.
//!
//! They become change events. A large changeset arrives in [`Pieces`].

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{self as changeset, ChangesetError, Item, Op, Reader, Record, Target};
use maniac_sqlite_format::{Database, FormatError, Rows, Schema, Selection};
use maniac_store::Snapshot;

use super::cursor::RowCursor;
use super::publication::Publication;
use super::table::{EventTable, Image};
use super::unit_check::UnitCheck;
use crate::HistoryError;
use crate::pieces::Pieces;
use crate::schemas::schema_failed;

/// A reader yields after it has written this many bytes of rows.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

/// A change to one table.
pub(crate) struct Change {
    pub table: Arc<EventTable>,
    pub kind: ChangeKind,
}

/// The strings are JSON.
pub(crate) enum ChangeKind {
    /// The members that `EventTable::defined` or `EventTable::dropped` returns.
    Schema(String),
    /// `op` is Debezium's letter: `r` reads a row for a snapshot, `c` creates one, `u` updates one,
    /// `d` deletes one, and `t` truncates the table and has no rows.
    Data {
        op: &'static str,
        key: String,
        before: Option<Image>,
        after: Option<Image>,
    },
}

/// Appends a data change, and returns the size of its rows in bytes.
/// Each side is a row with its table. `rowid` is given if it identifies the row.
pub(crate) fn push(
    out: &mut VecDeque<Change>,
    op: &'static str,
    rowid: Option<i64>,
    [before, after]: [Option<(&Arc<EventTable>, &[Value<'_>])>; 2],
) -> Result<usize, HistoryError> {
    let (table, keyed) = after.or(before).expect("a change has a row");
    let image_of = |side: Option<(&Arc<EventTable>, &[Value<'_>])>| match side {
        Some((table, row)) => table.image(rowid, row).map(Some),
        None => Ok(None),
    };
    let before = image_of(before);
    let after = image_of(after);
    let key = table.key_json(rowid, keyed);
    let before = before?;
    let after = after?;
    let bytes = key.len()
        + before
            .iter()
            .chain(&after)
            .map(|image| image.json.len())
            .sum::<usize>();
    // An update that leaves the row's JSON unchanged has no event.
    if before != after {
        out.push_back(Change {
            table: table.clone(),
            kind: ChangeKind::Data {
                op,
                key,
                before,
                after,
            },
        });
    }
    Ok(bytes)
}

/// Reports the rows of a changeset. An update has only the changed columns there, so the others are
/// read from the snapshot after the transaction.
pub(crate) struct ChangesetRows {
    pieces: Pieces,
    /// The current piece.
    changeset: Vec<u8>,
    snapshot: Arc<Snapshot>,
    schema: Arc<Schema>,
    /// The names of tables that are scanned instead.
    skipped: Vec<String>,
    /// The offsets of the current table's header and of the next item.
    header: Option<usize>,
    at: usize,
    /// `None` if the current table is not reported.
    section: Option<Section>,
}

/// The changes that follow one table header.
struct Section {
    table: Arc<EventTable>,
    /// True if each record starts with the rowid.
    has_rowid: bool,
    /// Checks that the numbers in a column of times all seem to have one unit.
    units: UnitCheck,
    /// The updated rows by their key's JSON, once a seek has failed. That happens if the key has a
    /// collation of the application's own.
    scanned: Option<HashMap<String, Vec<Value<'static>>>>,
}

impl ChangesetRows {
    pub(crate) fn new(
        pieces: Pieces,
        snapshot: Arc<Snapshot>,
        schema: Arc<Schema>,
        skipped: Vec<String>,
    ) -> Self {
        ChangesetRows {
            pieces,
            changeset: Vec::new(),
            snapshot,
            schema,
            skipped,
            header: None,
            at: 0,
            section: None,
        }
    }

    /// Appends some rows. Returns false once the changeset has no more.
    pub(crate) fn read(
        &mut self,
        publication: &mut Publication,
        out: &mut VecDeque<Change>,
    ) -> Result<bool, HistoryError> {
        // The current piece is exhausted.
        if self.at == self.changeset.len() {
            let Some(piece) = self.pieces.next() else {
                return Ok(false);
            };
            self.changeset = piece?;
            self.header = None;
            self.at = 0;
        }

        let version = self.snapshot.version();
        let malformed = |source| HistoryError::Changeset { version, source };
        let mut reader =
            Reader::resume(&self.changeset, self.header, self.at).map_err(malformed)?;
        let mut bytes = 0;
        let mut cursor = None;
        while bytes < CHUNK_BYTES {
            let offset = reader.offset();
            let mismatch = |what| malformed(ChangesetError::Malformed { offset, what });
            let change = match reader.next().transpose().map_err(malformed)? {
                None => break,
                Some(Item::Change(change)) => change,
                Some(Item::Table(header)) => {
                    let Target {
                        table: name,
                        null_key,
                    } = Target::of(&header);
                    let table = self
                        .schema
                        .table(name)
                        .ok_or_else(|| mismatch("the schema lacks the table"))?;
                    let section = match publication.table(table) {
                        Some(published)
                            if !self.skipped.iter().any(|name| table.name.is_spelled(name)) =>
                        {
                            // Rows without a declared key, or with NULL in it, are identified by
                            // their rowid.
                            let has_rowid = null_key || published.key.is_empty();
                            if published.width() + usize::from(has_rowid) != header.columns() {
                                return Err(mismatch("the table has other columns in the schema"));
                            }
                            Some(Section {
                                table: published,
                                has_rowid,
                                units: UnitCheck::default(),
                                scanned: None,
                            })
                        }
                        _ => None,
                    };
                    self.header = Some(offset);
                    self.section = section;
                    cursor = None;
                    continue;
                }
            };
            let Some(section) = &mut self.section else {
                // The table is not published, or its rows come from a scan.
                continue;
            };

            let (rowid, mut row) = section.split(change.keyed());
            bytes += match (change.op, change.new) {
                (Op::Update, Some(new)) => {
                    // Read the whole new row, and take the old row's unchanged columns from it.
                    if cursor.is_none() {
                        cursor = RowCursor::open(&self.snapshot, &section.table)
                            .map_err(schema_failed(version))?;
                    }
                    let cursor = cursor
                        .as_mut()
                        .ok_or_else(|| mismatch("the database is empty"))?;
                    // If the seek fails, one scan finds the rows of all remaining updates.
                    let rest = || {
                        Reader::resume(&self.changeset, self.header, offset)
                            .into_iter()
                            .flatten()
                    };
                    let after = section.find(cursor, &self.schema, rowid, &row, rest);
                    let after = after.map_err(schema_failed(version))?;
                    let after = after.ok_or_else(|| mismatch("the table lacks the updated row"))?;
                    // `row` has only the key and the old values of the changed columns so far.
                    for (index, field) in new.fields().skip(section.has_rowid.into()).enumerate() {
                        if !field.is_defined() {
                            row[index] = after[index].clone();
                        }
                    }
                    // Fail if a column of times seems to hold both seconds and milliseconds.
                    section
                        .units
                        .check(&self.snapshot, &section.table, &after)?;
                    push(
                        out,
                        "u",
                        rowid,
                        [Some((&section.table, &row)), Some((&section.table, &after))],
                    )?
                }
                (Op::Insert, _) => {
                    section.units.check(&self.snapshot, &section.table, &row)?;
                    push(out, "c", rowid, [None, Some((&section.table, &row))])?
                }
                _ => push(out, "d", rowid, [Some((&section.table, &row)), None])?,
            };
        }
        self.at = reader.offset();
        Ok(true)
    }
}

impl Section {
    /// Returns a record's rowid and its row, in which undefined values are NULL.
    fn split<'c>(&self, record: Record<'c>) -> (Option<i64>, Vec<Value<'c>>) {
        let mut values = record.values().map(Option::unwrap_or_default);
        let rowid = if self.has_rowid {
            let first = values.next();
            Some(first.and_then(|rowid| rowid.as_integer()).unwrap_or(0))
        } else {
            None
        };
        let mut row = Vec::with_capacity(self.table.width());
        row.extend(values);
        (rowid, row)
    }

    /// Returns the row with the rowid, or else with the key of `keyed`. `rest` returns the
    /// changeset from the current change on.
    fn find<'r, 'c, I: Iterator<Item = Result<Item<'c>, ChangesetError>>>(
        &mut self,
        cursor: &'r mut RowCursor<'_>,
        schema: &Schema,
        rowid: Option<i64>,
        keyed: &[Value<'_>],
        rest: impl FnOnce() -> I,
    ) -> Result<Option<Vec<Value<'r>>>, FormatError> {
        if self.scanned.is_none() {
            let database = cursor.database;
            if let Some(row) = cursor.seek(schema, rowid, keyed)? {
                return Ok(Some(row));
            }
            self.scanned = Some(self.scan(&database, rest())?);
        }
        let key = self.table.key_json(rowid, keyed);
        let row = self.scanned.as_mut().and_then(|rows| rows.remove(&key));
        // The row is empty if the scan has not found its key.
        Ok(row.filter(|row| !row.is_empty()))
    }

    /// Reads the rows that the remaining changes update, in one pass over the table.
    fn scan<'c>(
        &self,
        database: &Database<'_>,
        rest: impl Iterator<Item = Result<Item<'c>, ChangesetError>>,
    ) -> Result<HashMap<String, Vec<Value<'static>>>, FormatError> {
        // Stop at the next table's header.
        let changes = rest.map_while(|item| match item {
            Ok(Item::Change(change)) => Some(change),
            _ => None,
        });
        let key = |change: changeset::Change<'_>| {
            let (rowid, row) = self.split(change.keyed());
            (self.table.key_json(rowid, &row), Vec::new())
        };
        let mut updated: HashMap<_, _> = changes
            .filter(|change| change.op == Op::Update)
            .map(key)
            .collect();

        let mut rows = Rows::new(database, &self.table.definition, Selection::Changeset)?;
        while let Some(row) = rows.next()? {
            let values: Vec<Value<'_>> = row.values().collect();
            let rowid = self.has_rowid.then_some(row.rowid);
            if let Some(updated_row) = updated.get_mut(&self.table.key_json(rowid, &values)) {
                *updated_row = values.into_iter().map(Value::into_owned).collect();
            }
        }
        Ok(updated)
    }
}
