//! Scans the rows of a table in b-tree order.

use std::borrow::Cow;

use maniac_base::Value;

use crate::payload::append_payload;
use crate::{
    Affinity, Cell, Database, Encoding, FormatError, RecordFields, Selection, Table, TreeWalk,
    WalkPosition,
};

/// Where the value of a column comes from.
#[derive(Clone, Debug, PartialEq)]
pub enum FieldSource {
    /// The row's key in its b-tree.
    Rowid,
    /// A field of the record.
    Field {
        /// The field's position in the record.
        index: usize,
        /// The column has REAL affinity, so stored integers are read as reals.
        real: bool,
        /// The value for rows that were written before the column was added.
        default: Value<'static>,
    },
    /// A value that is the same for every row.
    Constant(Value<'static>),
}

/// Maps a table's columns to the fields of its records.
#[derive(Clone, Debug)]
pub struct RowLayout {
    /// The encoding of stored text.
    pub encoding: Encoding,
    /// The source of each selected column.
    pub sources: Vec<FieldSource>,
}

impl RowLayout {
    /// Returns the layout of a table's selected columns.
    pub fn new(table: &Table, encoding: Encoding, selection: Selection) -> RowLayout {
        let sources = table
            .selected_columns(selection)
            .map(|(i, _)| RowLayout::source(table, i));
        RowLayout {
            encoding,
            sources: sources.collect(),
        }
    }

    /// Returns the source of a column. A virtual generated column is not stored and reads as NULL.
    pub fn source(table: &Table, column: usize) -> FieldSource {
        if table.rowid_alias == Some(column) {
            return FieldSource::Rowid;
        }
        let definition = &table.columns[column];
        // `stored` has the column of each field of a record.
        match table.stored.iter().position(|&stored| stored == column) {
            Some(index) => {
                let real = definition.affinity == Affinity::Real;
                FieldSource::Field {
                    index,
                    real,
                    default: definition.default_value(),
                }
            }
            None => FieldSource::Constant(Value::Null),
        }
    }

    /// Returns the row whose record was parsed into `fields`.
    pub fn row<'r>(&'r self, rowid: i64, payload: &'r [u8], fields: &'r RecordFields) -> Row<'r> {
        Row {
            rowid,
            layout: self,
            fields,
            payload,
        }
    }

    /// Returns column `i` of the row whose record was parsed into `fields`.
    #[inline(always)]
    pub fn value<'p>(
        &'p self,
        i: usize,
        rowid: i64,
        payload: &'p [u8],
        fields: &RecordFields,
    ) -> Value<'p> {
        match &self.sources[i] {
            FieldSource::Rowid => Value::Integer(rowid),
            FieldSource::Field {
                index,
                real,
                default,
            } => match fields.get(*index, payload) {
                Some((serial, bytes)) => serial.value(bytes, self.encoding, *real),
                None => borrow(default),
            },
            FieldSource::Constant(value) => borrow(value),
        }
    }
}

/// Copies a value without copying its bytes.
pub(crate) fn borrow<'v>(value: &'v Value<'static>) -> Value<'v> {
    match value {
        Value::Text(bytes) => Value::Text(Cow::Borrowed(bytes)),
        Value::Blob(bytes) => Value::Blob(Cow::Borrowed(bytes)),
        other => other.clone(),
    }
}

/// An iterator over rows that allocates nothing per row, except for text of UTF-16 databases.
pub struct Rows<'s> {
    db: Database<'s>,
    /// `None` for a virtual table, which has no b-tree.
    walk: Option<TreeWalk<'s>>,
    layout: RowLayout,
    fields: RecordFields,
    /// The payload of a row that doesn't fit its page.
    spilled: Vec<u8>,
}

/// A row that borrows its record.
pub struct Row<'r> {
    /// The rowid, or 0 in a WITHOUT ROWID table.
    pub rowid: i64,
    layout: &'r RowLayout,
    fields: &'r RecordFields,
    payload: &'r [u8],
}

impl<'r> Row<'r> {
    /// Returns the number of selected columns.
    pub fn len(&self) -> usize {
        self.layout.sources.len()
    }

    /// Returns true if no column is selected.
    pub fn is_empty(&self) -> bool {
        self.layout.sources.is_empty()
    }

    /// Returns the value of selected column `i`.
    #[inline(always)]
    pub fn value(&self, i: usize) -> Value<'r> {
        self.layout.value(i, self.rowid, self.payload, self.fields)
    }

    /// Iterates over the values of the selected columns.
    pub fn values(&self) -> impl Iterator<Item = Value<'r>> + '_ {
        (0..self.len()).map(|i| self.value(i))
    }
}

impl<'s> Rows<'s> {
    /// Starts a scan of a table. A virtual table yields no rows.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed.
    pub fn new(
        db: &Database<'s>,
        table: &Table,
        selection: Selection,
    ) -> Result<Rows<'s>, FormatError> {
        let walk = if table.root.0 == 0 {
            None
        } else {
            Some(TreeWalk::new(db, table.root)?)
        };
        let layout = RowLayout::new(table, db.header().encoding, selection);
        Ok(Rows {
            db: *db,
            walk,
            layout,
            fields: RecordFields::default(),
            spilled: Vec::new(),
        })
    }

    /// Returns the position of the scan, for a caller that cannot keep the database borrowed.
    pub fn position(&self) -> Option<WalkPosition> {
        self.walk.as_ref().map(TreeWalk::position)
    }

    /// Continues at the position of an earlier scan of the same table and snapshot.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed.
    pub fn resume(&mut self, position: &WalkPosition) -> Result<(), FormatError> {
        self.walk = Some(TreeWalk::resume(&self.db, position)?);
        Ok(())
    }

    /// Returns the next row, or `None` at the end.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed.
    #[allow(
        clippy::should_implement_trait,
        reason = "the row borrows from the iterator"
    )]
    pub fn next(&mut self) -> Result<Option<Row<'_>>, FormatError> {
        let Some(walk) = &mut self.walk else {
            return Ok(None);
        };
        let Some(cell) = walk.next()? else {
            return Ok(None);
        };
        let payload = if cell.overflow.is_some() {
            self.spilled.clear();
            append_payload(&self.db, &cell, &mut self.spilled)?;
            &self.spilled[..]
        } else {
            cell.local
        };
        self.fields
            .parse(payload)
            .map_err(|what| malformed(&cell, what))?;
        Ok(Some(Row {
            rowid: cell.rowid,
            layout: &self.layout,
            fields: &self.fields,
            payload,
        }))
    }
}

fn malformed(cell: &Cell<'_>, what: &'static str) -> FormatError {
    FormatError::malformed(cell.page, cell.offset, what)
}
