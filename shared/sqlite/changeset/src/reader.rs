//! Parses a changeset sequentially.

use maniac_base::read_varint;

use crate::header::TABLE_MARKER;
use crate::record::Record;
use crate::{ChangesetError, Op, TableHeader};

/// The first byte of a table header in a patchset.
const PATCHSET_MARKER: u8 = b'P';

/// One changed row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'c> {
    /// The kind of change.
    pub op: Op,
    /// Set by the session extension for changes that triggers and foreign keys made.
    pub indirect: bool,
    /// The old values: all columns for a DELETE, the key and the changed columns for an UPDATE.
    pub old: Option<Record<'c>>,
    /// The new values: all columns for an INSERT, the changed columns for an UPDATE.
    pub new: Option<Record<'c>>,
}

impl<'c> Change<'c> {
    /// Returns the record that contains the primary key.
    pub fn keyed(&self) -> Record<'c> {
        self.old.or(self.new).unwrap_or(Record::EMPTY)
    }

    /// Returns the concatenated key fields, which identify the row within its table.
    pub fn key(&self, header: &TableHeader<'_>) -> Vec<u8> {
        let mut key = Vec::new();
        for (i, field) in self.keyed().fields().enumerate() {
            if header.is_key(i) {
                key.extend_from_slice(field.bytes());
            }
        }
        key
    }
}

/// An element of a changeset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item<'c> {
    /// Starts the changes of a table.
    Table(TableHeader<'c>),
    /// A change to the table of the latest header.
    Change(Change<'c>),
}

/// An iterator over the items of a changeset. It ends after the first error.
pub struct Reader<'c> {
    bytes: &'c [u8],
    at: usize,
    table: Option<TableHeader<'c>>,
}

impl<'c> Reader<'c> {
    /// Creates a reader at the start of `bytes`.
    pub fn new(bytes: &'c [u8]) -> Reader<'c> {
        Reader {
            bytes,
            at: 0,
            table: None,
        }
    }

    /// Resumes at byte offset `at`, in the table whose header is at offset `header`. This serves
    /// callers that cannot keep `bytes` borrowed between changes.
    ///
    /// # Errors
    /// [`ChangesetError::Malformed`] if there is no valid table header at `header`.
    pub fn resume(
        bytes: &'c [u8],
        header: Option<usize>,
        at: usize,
    ) -> Result<Reader<'c>, ChangesetError> {
        let mut reader = Reader::new(bytes);
        if let Some(header) = header {
            reader.at = header;
            reader.table = Some(reader.header()?);
        }
        reader.at = at.min(bytes.len());
        Ok(reader)
    }

    /// Returns the header of the current table.
    pub fn table(&self) -> Option<TableHeader<'c>> {
        self.table
    }

    /// Returns the byte offset of the next item.
    pub fn offset(&self) -> usize {
        self.at
    }

    fn error<T>(&self, offset: usize, what: &'static str) -> Result<T, ChangesetError> {
        Err(ChangesetError::Malformed { offset, what })
    }

    /// Reads the next item, or returns `None` at the end of the changeset.
    fn read(&mut self) -> Result<Option<Item<'c>>, ChangesetError> {
        let start = self.at;
        let Some(&first) = self.bytes.get(start) else {
            return Ok(None);
        };
        if first == TABLE_MARKER {
            let header = self.header()?;
            self.table = Some(header);
            return Ok(Some(Item::Table(header)));
        }
        if first == PATCHSET_MARKER {
            return self.error(start, "a patchset, which lacks the old values of rows");
        }

        let Some(op) = Op::from_byte(first) else {
            return self.error(start, "neither a table nor a change");
        };
        let Some(table) = self.table else {
            return self.error(start, "a change before any table");
        };
        let indirect = match self.bytes.get(start + 1) {
            Some(0) => false,
            Some(1) => true,
            Some(_) => return self.error(start + 1, "the indirect flag is neither 0 nor 1"),
            None => return self.error(start, "a change is truncated"),
        };
        // The records follow the operation byte and the indirect byte.
        self.at = start + 2;
        let old = if op == Op::Insert {
            None
        } else {
            Some(self.record(&table, op)?)
        };
        let new = if op == Op::Delete {
            None
        } else {
            Some(self.record(&table, op)?)
        };
        if let (Some(old), Some(new)) = (old, new)
            && !is_valid_update(&table, old, new)
        {
            return self.error(start, "an update's two records don't match");
        }
        Ok(Some(Item::Change(Change {
            op,
            indirect,
            old,
            new,
        })))
    }

    /// Reads a table header: the marker, the number of columns as a varint, one key byte per
    /// column, and the name, which ends with a NUL.
    fn header(&mut self) -> Result<TableHeader<'c>, ChangesetError> {
        let start = self.at;
        let bytes = self.bytes;
        let Some((columns, varint_bytes)) = bytes.get(start + 1..).and_then(read_varint) else {
            return self.error(start, "a table header is truncated");
        };
        let key_start = start + 1 + varint_bytes;
        let columns = usize::try_from(columns)
            .ok()
            .filter(|&columns| columns <= bytes.len() - key_start);
        let Some(columns) = columns else {
            return self.error(start, "a table header is truncated");
        };
        let name_start = key_start + columns;
        let Some(len) = bytes[name_start..].iter().position(|&byte| byte == 0) else {
            return self.error(name_start, "a table's name is truncated");
        };
        let Ok(name) = std::str::from_utf8(&bytes[name_start..name_start + len]) else {
            return self.error(name_start, "a table's name is not UTF-8");
        };
        let key = &bytes[key_start..name_start];
        // A key byte is the column's position in the primary key, or 0 outside the key.
        if key.iter().all(|&position| position == 0) {
            return self.error(key_start, "a table without a key");
        }
        self.at = name_start + len + 1;
        Ok(TableHeader { name, key })
    }

    /// Reads one record. Only those of an UPDATE may have undefined fields.
    fn record(&mut self, table: &TableHeader<'_>, op: Op) -> Result<Record<'c>, ChangesetError> {
        let start = self.at;
        let record = match Record::parse(&self.bytes[start..], table.columns()) {
            Ok(record) => record,
            Err((at, what)) => return self.error(start + at, what),
        };
        if op != Op::Update && record.fields().any(|field| !field.is_defined()) {
            return self.error(start, "an inserted or deleted row has an undefined column");
        }
        self.at = start + record.bytes().len();
        Ok(record)
    }
}

/// Returns true if the old record has the whole key, and both define the same other columns.
fn is_valid_update(table: &TableHeader<'_>, old: Record<'_>, new: Record<'_>) -> bool {
    let mut pairs = old.fields().zip(new.fields()).enumerate();
    pairs.all(|(column, (old, new))| {
        if table.is_key(column) {
            old.is_defined()
        } else {
            old.is_defined() == new.is_defined()
        }
    })
}

impl<'c> Iterator for Reader<'c> {
    type Item = Result<Item<'c>, ChangesetError>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.read();
        if item.is_err() {
            // The next item cannot be located after an error, so skip to the end.
            self.at = self.bytes.len();
        }
        item.transpose()
    }
}
