//! Compares the rows of one table.
//!
//! The old and new rows are merged in b-tree order, and equal cells are skipped without decoding.
//! If changes are keyed by rowid, the merge also finds the updates. With any other key a row may
//! have moved to another rowid, so the remaining rows are paired by key at the end.
//!
//! The input is the table's [`Segment`](crate::tree_diff::Segment)s that may differ between the
//! snapshots. A database is `None` if it is empty.

use std::borrow::Cow;
use std::cmp::Ordering;

use maniac_base::Value;
use maniac_changeset::{NULL_KEY_PREFIX, Op, Record, TableHeader, push_value};
use maniac_sqlite_format::{
    Cell, Database, FieldSource, FormatError, KeyForm, KeyOrder, RecordFields, RowLayout,
};
use maniac_sqlite_format::{Selection, Table, TreePage, full_payload};

use crate::DiffError;
use crate::cell_list::CellId;
use crate::encode::RowEncoder;
use crate::output::Output;
use crate::overflow::Chains;
use crate::references::RowReferences;
use crate::schema_match::TableMatch;
use crate::segments::Cells;
use crate::tree_diff::TreeDiff;
use crate::trim::same_cells;

/// Describes how to decode and identify a table's rows in the old and the new snapshot.
#[derive(Debug)]
pub(crate) struct TableShape {
    name: String,
    /// The changeset header's key bytes.
    key: Vec<u8>,
    old: RowLayout,
    new: RowLayout,
    /// Changes are keyed by rowid, either as an extra column or as the INTEGER PRIMARY KEY.
    pub by_rowid: bool,
    /// The rowid is prepended to each record as its key column.
    rowid_first: bool,
    /// The changeset's key columns if the key can contain NULL, otherwise empty.
    nullable_key: Vec<usize>,
    /// The order of a WITHOUT ROWID table's rows. Other tables are ordered by rowid.
    order: Option<KeyOrder>,
    /// Equal stored bytes mean equal rows.
    pub raw_comparable: bool,
}

impl TableShape {
    /// Returns the shape of a table that exists in the new snapshot.
    /// `pair` matches the table and its columns with the old schema, and `selection` chooses the
    /// columns of the changeset.
    pub(crate) fn new(
        pair: &TableMatch,
        table: &Table,
        selection: Selection,
        (old, new): (Option<&Database<'_>>, Option<&Database<'_>>),
    ) -> TableShape {
        let encoding =
            |db: Option<&Database<'_>>| db.map(|db| db.header().encoding).unwrap_or_default();

        // Read old rows in the columns of the new table. An added column has its default.
        let new_layout = RowLayout::new(table, encoding(new), selection);
        let mut old_layout = RowLayout {
            encoding: encoding(old),
            sources: Vec::new(),
        };
        for (i, column) in table.selected_columns(selection) {
            old_layout.sources.push(match (&pair.old, pair.columns[i]) {
                (Some(before), Some(old)) => RowLayout::source(before, old),
                _ => FieldSource::Constant(column.default_value()),
            });
        }

        // Equal bytes mean equal rows if each column comes from the same place. That includes a
        // column that was appended, because an old record ends before it and so gets its default.
        let stored = pair.old.as_ref().map_or(0, |before| before.stored.len());
        let raw_comparable = old_layout.encoding == new_layout.encoding
            && old_layout
                .sources
                .iter()
                .zip(&new_layout.sources)
                .all(|sources| match sources {
                    (FieldSource::Constant(value), FieldSource::Field { index, default, .. }) => {
                        *index >= stored && value == default
                    }
                    (old, new) => old == new,
                });

        let key_form = if selection == Selection::ByRowid && !table.without_rowid {
            KeyForm::Rowid
        } else {
            table.key_form()
        };
        let rowid_first = key_form == KeyForm::Rowid;
        // A key byte is the column's 1-based position in the primary key, or 0.
        let mut key: Vec<u8> = table
            .selected_columns(selection)
            .map(|(i, _)| table.key_position(i))
            .collect();
        let key_columns = key
            .iter()
            .enumerate()
            .filter(|(_, position)| **position != 0)
            .map(|(i, _)| i)
            .collect();
        if rowid_first {
            // The prepended rowid is the only key column.
            key.fill(0);
            key.insert(0, 1);
        }
        TableShape {
            name: table.name.to_string(),
            key,
            old: old_layout,
            new: new_layout,
            by_rowid: rowid_first || table.rowid_alias.is_some(),
            rowid_first,
            nullable_key: if key_form == (KeyForm::Declared { nullable: true }) {
                key_columns
            } else {
                Vec::new()
            },
            // `true` makes the order respect key columns that are declared DESC.
            order: table
                .without_rowid
                .then(|| KeyOrder::new(table, encoding(new), true)),
            raw_comparable,
        }
    }

    /// Returns the shape of `sqlite_schema`: five columns, keyed by rowid.
    pub(crate) fn of_schema(old: Option<&Database<'_>>, new: Option<&Database<'_>>) -> TableShape {
        let layout = |db: Option<&Database<'_>>| RowLayout {
            encoding: db.map(|db| db.header().encoding).unwrap_or_default(),
            sources: (0..5)
                .map(|index| FieldSource::Field {
                    index,
                    real: false,
                    default: Value::Null,
                })
                .collect(),
        };
        TableShape {
            name: "sqlite_schema".into(),
            key: vec![1, 0, 0, 0, 0, 0],
            old: layout(old),
            new: layout(new),
            by_rowid: true,
            rowid_first: true,
            nullable_key: Vec::new(),
            order: None,
            raw_comparable: true,
        }
    }

    pub(crate) fn header(&self) -> TableHeader<'_> {
        TableHeader {
            name: &self.name,
            key: &self.key,
        }
    }

    /// Returns true if a field of the new records is a column of the changeset, outside its key.
    pub(crate) fn is_plain_field(&self, field: usize) -> bool {
        let is_field = |source: &FieldSource| matches!(source, FieldSource::Field { index, .. } if *index == field);
        let column = self.new.sources.iter().position(is_field);
        column.is_some_and(|column| self.key[column + usize::from(self.rowid_first)] == 0)
    }

    /// Returns the key fields of an encoded changeset record.
    pub(crate) fn key_of<'r>(&self, record: &'r [u8]) -> impl Iterator<Item = &'r [u8]> {
        let fields = Record::parse(record, self.key.len())
            .into_iter()
            .flat_map(|record| record.fields());
        fields
            .zip(&self.key)
            .filter(|(_, position)| **position != 0)
            .map(|(field, _)| field.bytes())
    }

    /// Returns true if the key of an encoded changeset record contains NULL.
    pub(crate) fn has_null_key(&self, record: &[u8]) -> bool {
        if self.nullable_key.is_empty() {
            return false;
        }
        let Ok(record) = Record::parse(record, self.key.len()) else {
            return false;
        };
        record
            .fields()
            .enumerate()
            .any(|(column, field)| field.is_null() && self.nullable_key.contains(&column))
    }
}

/// Merges the old and new rows of one table, and builds the table's changeset.
pub(crate) struct RowDiffer<'a, 's> {
    shape: &'a TableShape,
    old_db: Option<&'a Database<'s>>,
    new_db: Option<&'a Database<'s>>,
    /// Decides whether the overflow chain of an unchanged cell may have changed.
    chains: &'a Chains,
    old: RowEncoder<'a>,
    new: RowEncoder<'a>,
    rows: Output<'a>,
    /// Rows whose declared key holds NULL. Few tables have any.
    null_rows: Option<Output<'a>>,
    /// Reusable buffers for the encoded records of two rows.
    old_record: Vec<u8>,
    new_record: Vec<u8>,
    /// Reusable buffers for the parsed keys of two rows.
    old_fields: RecordFields,
    new_fields: RecordFields,
    references: Option<&'a mut RowReferences>,
}

/// The next step of the merge, given the current old and new rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MergeStep {
    /// The rows are equal.
    Skip,
    /// The old row has no counterpart.
    Old,
    /// The new row has no counterpart.
    New,
    /// The rows have the same b-tree key, and may differ.
    Both,
    Done,
}

impl MergeStep {
    fn advances_old(self) -> bool {
        matches!(self, MergeStep::Old | MergeStep::Both | MergeStep::Skip)
    }

    fn advances_new(self) -> bool {
        matches!(self, MergeStep::New | MergeStep::Both | MergeStep::Skip)
    }
}

impl<'a, 's> RowDiffer<'a, 's> {
    pub(crate) fn new(
        shape: &'a TableShape,
        old_db: Option<&'a Database<'s>>,
        new_db: Option<&'a Database<'s>>,
        chains: &'a Chains,
    ) -> Self {
        RowDiffer {
            shape,
            old_db,
            new_db,
            chains,
            old: RowEncoder::new(&shape.old, shape.rowid_first),
            new: RowEncoder::new(&shape.new, shape.rowid_first),
            rows: Output::new(Cow::Borrowed(&shape.name), Cow::Borrowed(&shape.key)),
            null_rows: None,
            old_record: Vec::new(),
            new_record: Vec::new(),
            old_fields: RecordFields::default(),
            new_fields: RecordFields::default(),
            references: None,
        }
    }

    /// Also records the positions of the changed rows. The changeset is abandoned at the first row
    /// that has overflow pages.
    pub(crate) fn with_references(self, references: Option<&'a mut RowReferences>) -> Self {
        RowDiffer { references, ..self }
    }

    /// Compares the rows of a tree's segments and appends what changed to a changeset.
    pub(crate) fn run(mut self, diff: &TreeDiff, changeset: &mut Vec<u8>) -> Result<(), DiffError> {
        self.walk(diff, |differ, old, new, _| differ.record(old, new))?;
        self.finish(changeset);
        Ok(())
    }

    /// Visits each deleted row, inserted row, and pair of rows that may differ, in b-tree order.
    /// `visit` also receives the positions of the old and the new cursor, of which only those with
    /// a cell are meaningful.
    pub(crate) fn walk(
        &mut self,
        diff: &TreeDiff,
        mut visit: impl FnMut(
            &mut Self,
            Option<&Cell<'_>>,
            Option<&Cell<'_>>,
            [CellId; 2],
        ) -> Result<(), DiffError>,
    ) -> Result<(), DiffError> {
        let mut old = Cells::new(self.old_db, &diff.old).map_err(DiffError::Old)?;
        let mut new = Cells::new(self.new_db, &diff.new).map_err(DiffError::New)?;
        // If equal cells imply equal rows, the unchanged ends of a leaf need not be parsed.
        if self.shape.raw_comparable && self.chains.untouched {
            old.skip_same(&mut new).map_err(DiffError::New)?;
        }
        loop {
            let before = old.current().map_err(DiffError::Old)?;
            let after = new.current().map_err(DiffError::New)?;
            let before = before.as_ref();
            let after = after.as_ref();
            let step = self.step(before, after)?;
            match step {
                MergeStep::Done => return Ok(()),
                MergeStep::Skip => {}
                MergeStep::Old => visit(self, before, None, [old.id(), new.id()])?,
                MergeStep::New => visit(self, None, after, [old.id(), new.id()])?,
                MergeStep::Both => visit(self, before, after, [old.id(), new.id()])?,
            }
            if step.advances_old() {
                old.advance().map_err(DiffError::Old)?;
            }
            if step.advances_new() {
                new.advance().map_err(DiffError::New)?;
            }
        }
    }

    /// Replaces `record` by the changeset record of an old row.
    pub(crate) fn encode_old(
        &self,
        cell: &Cell<'_>,
        record: &mut Vec<u8>,
    ) -> Result<(), DiffError> {
        record.clear();
        encode(self.old_db, self.old, cell, record).map_err(DiffError::Old)
    }

    /// Replaces `record` by the changeset record of a new row.
    pub(crate) fn encode_new(
        &self,
        cell: &Cell<'_>,
        record: &mut Vec<u8>,
    ) -> Result<(), DiffError> {
        record.clear();
        encode(self.new_db, self.new, cell, record).map_err(DiffError::New)
    }

    /// Compares two versions of a leaf, which are known to be equal from byte `changed_end` on.
    pub(crate) fn compare_leaf(
        &mut self,
        old: &TreePage<'_>,
        new: &TreePage<'_>,
        changed_end: usize,
    ) -> Result<(), DiffError> {
        let may_skip = self.shape.raw_comparable && self.chains.untouched;
        // These are the numbers of unchanged cells at the start and at the end of the leaf.
        let (front, back) = if may_skip {
            same_cells(old, new, changed_end)
        } else {
            (0, 0)
        };
        let mut at_old = front;
        let mut at_new = front;
        let end_old = old.cell_count() - back;
        let end_new = new.cell_count() - back;
        loop {
            let before = if at_old < end_old {
                Some(old.cell(at_old).map_err(DiffError::Old)?)
            } else {
                None
            };
            let after = if at_new < end_new {
                Some(new.cell(at_new).map_err(DiffError::New)?)
            } else {
                None
            };
            let step = self.compare(before.as_ref(), after.as_ref())?;
            if step == MergeStep::Done {
                return Ok(());
            }
            at_old += usize::from(step.advances_old());
            at_new += usize::from(step.advances_new());
        }
    }

    /// Records the difference between the two current rows and returns which cursor advances.
    #[inline]
    fn compare(
        &mut self,
        before: Option<&Cell<'_>>,
        after: Option<&Cell<'_>>,
    ) -> Result<MergeStep, DiffError> {
        let step = self.step(before, after)?;
        match step {
            MergeStep::Old => self.record(before, None)?,
            MergeStep::New => self.record(None, after)?,
            MergeStep::Both => self.record(before, after)?,
            MergeStep::Skip | MergeStep::Done => {}
        }
        Ok(step)
    }

    /// Records a deleted row, an inserted row, or two rows with the same b-tree key.
    pub(crate) fn record(
        &mut self,
        old: Option<&Cell<'_>>,
        new: Option<&Cell<'_>>,
    ) -> Result<(), DiffError> {
        if let Some(references) = &mut self.references {
            references.add(&self.shape.name, old, new);
            if references.has_overflow() {
                // The references will replace the changeset, so the row need not be encoded.
                return Ok(());
            }
        }
        match (old, new) {
            (Some(old), Some(new)) => self.both(old, new),
            (Some(old), None) => self.put(Op::Delete, old),
            (None, Some(new)) => self.put(Op::Insert, new),
            (None, None) => Ok(()),
        }
    }

    /// Appends what changed to a changeset.
    pub(crate) fn finish(self, changeset: &mut Vec<u8>) {
        if let Some(references) = self.references {
            references.end_table();
        }
        self.rows.finish(changeset);
        if let Some(null_rows) = self.null_rows {
            null_rows.finish(changeset);
        }
    }

    /// Decides how to handle the two current rows. Cells with equal bytes are skipped unless their
    /// overflow chain may have changed.
    fn step(
        &mut self,
        old: Option<&Cell<'_>>,
        new: Option<&Cell<'_>>,
    ) -> Result<MergeStep, DiffError> {
        let (old, new) = match (old, new) {
            (None, None) => return Ok(MergeStep::Done),
            (Some(_), None) => return Ok(MergeStep::Old),
            (None, Some(_)) => return Ok(MergeStep::New),
            (Some(old), Some(new)) => (old, new),
        };
        let same_cell = old.rowid == new.rowid
            && old.len == new.len
            && old.overflow == new.overflow
            && old.local == new.local
            && self.shape.raw_comparable;
        if same_cell {
            let differs = match self.new_db {
                Some(db) if new.overflow.is_some() => {
                    self.chains.may_differ(db, new).map_err(DiffError::New)?
                }
                _ => false,
            };
            return Ok(if differs {
                MergeStep::Both
            } else {
                MergeStep::Skip
            });
        }
        let order = match &self.shape.order {
            None => old.rowid.cmp(&new.rowid),
            Some(order) => {
                // A WITHOUT ROWID table is ordered by its primary key, which is in the payload.
                let before =
                    payload(self.old_db, old, &mut self.old_fields).map_err(DiffError::Old)?;
                let after =
                    payload(self.new_db, new, &mut self.new_fields).map_err(DiffError::New)?;
                order.compare((&before, &self.old_fields), (&after, &self.new_fields))
            }
        };
        Ok(match order {
            Ordering::Less => MergeStep::Old,
            Ordering::Greater => MergeStep::New,
            Ordering::Equal => MergeStep::Both,
        })
    }

    /// Records a row as a delete or an insert. It may later be paired into an update.
    fn put(&mut self, op: Op, cell: &Cell<'_>) -> Result<(), DiffError> {
        let (db, encoder) = if op == Op::Delete {
            (self.old_db, self.old)
        } else {
            (self.new_db, self.new)
        };
        let to_diff_error = |to_diff_error| {
            if op == Op::Delete {
                DiffError::Old(to_diff_error)
            } else {
                DiffError::New(to_diff_error)
            }
        };
        let (buffer, start) = self.rows.start(op);
        let record = buffer.len();
        encode(db, encoder, cell, buffer).map_err(to_diff_error)?;
        if !self.shape.has_null_key(&buffer[record..]) {
            // With rowid keys, the merge has shown that the other snapshot lacks this row.
            self.rows.end(op, start, self.shape.by_rowid);
            return Ok(());
        }

        // A key with NULL identifies no row, so move the change to a table that is keyed by rowid.
        let record = self.rows.pop(op, start);
        let null_rows = self.null_rows.get_or_insert_with(|| {
            // Its only key column is the rowid, which precedes the table's own columns.
            let mut key = vec![0; self.shape.key.len() + 1];
            key[0] = 1;
            Output::new(
                format!("{NULL_KEY_PREFIX}{}", self.shape.name).into(),
                key.into(),
            )
        });
        let (buffer, start) = null_rows.start(op);
        push_value(buffer, &Value::Integer(cell.rowid));
        buffer.extend(record);
        // `false` lets the row be paired later with one that has the same rowid.
        null_rows.end(op, start, false);
        Ok(())
    }

    /// Compares two rows with the same b-tree key. They may turn out equal once decoded.
    fn both(&mut self, old: &Cell<'_>, new: &Cell<'_>) -> Result<(), DiffError> {
        let before = &mut self.old_record;
        let after = &mut self.new_record;
        before.clear();
        after.clear();
        encode(self.old_db, self.old, old, before).map_err(DiffError::Old)?;
        encode(self.new_db, self.new, new, after).map_err(DiffError::New)?;
        if before == after {
            return Ok(());
        }
        if self.shape.by_rowid {
            self.rows.update(before, after);
            return Ok(());
        }
        // The row's key may have changed. If it has not, the two halves are paired again at the
        // end.
        self.put(Op::Delete, old)?;
        self.put(Op::Insert, new)
    }
}

/// Returns the whole payload of a cell, and parses it into `fields`.
fn payload<'p>(
    db: Option<&Database<'_>>,
    cell: &Cell<'p>,
    fields: &mut RecordFields,
) -> Result<Cow<'p, [u8]>, FormatError> {
    let payload = match db {
        Some(db) => full_payload(db, cell)?,
        None => Cow::Borrowed(cell.local),
    };
    fields
        .parse(&payload)
        .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
    Ok(payload)
}

/// Appends a row to `out` as a changeset record.
fn encode(
    db: Option<&Database<'_>>,
    encoder: RowEncoder<'_>,
    cell: &Cell<'_>,
    out: &mut Vec<u8>,
) -> Result<(), FormatError> {
    let payload = match db {
        Some(db) if cell.overflow.is_some() => full_payload(db, cell)?,
        _ => Cow::Borrowed(cell.local),
    };
    encoder
        .encode(cell.rowid, &payload, out)
        .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))
}
