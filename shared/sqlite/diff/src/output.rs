//! Builds one table's part of a changeset, pairing old and new rows by key.

use std::borrow::Cow;
use std::collections::HashMap;

use maniac_changeset::{Op, Record, TableHeader, Writer};

/// The byte range of a change in its buffer, including the operation and indirect bytes.
type Span = std::ops::Range<usize>;

/// The bytes before a change's record: its operation and its indirect flag.
const PREFIX: usize = 2;

/// The indirect flag, which is never set in these changesets.
const DIRECT: u8 = 0;

/// The initial size of the insert buffer in bytes, enough for a row or two.
const INITIAL_CAPACITY: usize = 512;

/// Buffers the changes of one table. Rows are first written as deletes and inserts, and are paired
/// only if there are both. A bulk insert is therefore copied only once.
pub(crate) struct Output<'a> {
    name: Cow<'a, str>,
    /// One byte per column: its 1-based position in the primary key, or 0.
    key: Cow<'a, [u8]>,
    deletes: Vec<u8>,
    /// Starts with the table header, so that it is a complete changeset if there are only inserts.
    inserts: Vec<u8>,
    header_len: usize,
    updates: Writer,
    /// The deletes and the inserts that may still turn out to be the two halves of an update.
    unpaired_old: Vec<Span>,
    unpaired_new: Vec<Span>,
}

impl<'a> Output<'a> {
    pub(crate) fn new(name: Cow<'a, str>, key: Cow<'a, [u8]>) -> Output<'a> {
        let mut inserts = Vec::with_capacity(INITIAL_CAPACITY);
        TableHeader {
            name: &name,
            key: &key,
        }
        .write(&mut inserts);
        Output {
            name,
            key,
            header_len: inserts.len(),
            deletes: Vec::new(),
            inserts,
            updates: Writer::new(),
            unpaired_old: Vec::new(),
            unpaired_new: Vec::new(),
        }
    }

    /// Starts a change. Returns the buffer to append its record to, and the change's offset.
    pub(crate) fn start(&mut self, op: Op) -> (&mut Vec<u8>, usize) {
        let buffer = if op == Op::Delete {
            &mut self.deletes
        } else {
            &mut self.inserts
        };
        let start = buffer.len();
        buffer.extend([op as u8, DIRECT]);
        (buffer, start)
    }

    /// Removes the change that begins at `start` and returns its record.
    pub(crate) fn pop(&mut self, op: Op, start: usize) -> Vec<u8> {
        let buffer = if op == Op::Delete {
            &mut self.deletes
        } else {
            &mut self.inserts
        };
        let record = buffer[start + PREFIX..].to_vec();
        buffer.truncate(start);
        record
    }

    /// Completes the change that begins at `start`. `paired` means that no row of the other
    /// snapshot can have the same key.
    pub(crate) fn end(&mut self, op: Op, start: usize, paired: bool) {
        let (buffer, unpaired) = match op {
            Op::Delete => (&self.deletes, &mut self.unpaired_old),
            _ => (&self.inserts, &mut self.unpaired_new),
        };
        if !paired {
            unpaired.push(start..buffer.len());
        }
    }

    /// Adds an update, given the complete old and new records.
    pub(crate) fn update(&mut self, old: &[u8], new: &[u8]) {
        let header = TableHeader {
            name: &self.name,
            key: &self.key,
        };
        let (Ok(old), Ok(new)) = (
            Record::parse(old, self.key.len()),
            Record::parse(new, self.key.len()),
        ) else {
            debug_assert!(false, "records are written by this crate");
            return;
        };
        self.updates.update(&header, old, new);
    }

    /// Pairs the remaining rows and appends the table's changes, if any. Deletes come first, then
    /// updates, then inserts, so that a row can take a unique value that another row has released.
    pub(crate) fn finish(mut self, changeset: &mut Vec<u8>) {
        self.pair();
        let updates = self.updates.take();
        let (header, inserts) = self.inserts.split_at(self.header_len);
        if self.deletes.is_empty() && updates.is_empty() {
            if inserts.is_empty() {
                return;
            }
            // The insert buffer is a complete changeset, so hand it over without a copy.
            if changeset.is_empty() {
                *changeset = self.inserts;
                return;
            }
        }
        for part in [header, &self.deletes, &updates, inserts] {
            changeset.extend_from_slice(part);
        }
    }

    /// Turns each delete and insert with the same key into an update.
    fn pair(&mut self) {
        if self.unpaired_old.is_empty() || self.unpaired_new.is_empty() {
            return;
        }
        let old_rows = std::mem::take(&mut self.deletes);
        let new_rows = std::mem::take(&mut self.inserts);
        let unpaired_old = std::mem::take(&mut self.unpaired_old);
        let unpaired_new = std::mem::take(&mut self.unpaired_new);
        let mut by_key: HashMap<Vec<u8>, Span> = HashMap::with_capacity(unpaired_old.len());
        for span in unpaired_old {
            by_key.insert(self.key_of(&old_rows[span.clone()]), span);
        }
        let mut inserts = new_rows[..self.header_len].to_vec();
        for span in unpaired_new {
            let row = &new_rows[span];
            match by_key.remove(&self.key_of(row)) {
                None => inserts.extend_from_slice(row),
                Some(old) => self.update(&old_rows[old.start + PREFIX..old.end], &row[PREFIX..]),
            }
        }

        // The old rows that found no partner stay deletes, in their original order.
        let mut deleted: Vec<Span> = by_key.into_values().collect();
        deleted.sort_unstable_by_key(|span| span.start);
        self.deletes = deleted
            .into_iter()
            .flat_map(|span| &old_rows[span])
            .copied()
            .collect();
        self.inserts = inserts;
    }

    /// Returns the concatenated key fields of a buffered change.
    fn key_of(&self, row: &[u8]) -> Vec<u8> {
        let mut key = Vec::new();
        if let Ok(record) = Record::parse(&row[PREFIX..], self.key.len()) {
            for (field, position) in record.fields().zip(self.key.iter()) {
                if *position != 0 {
                    key.extend_from_slice(field.bytes());
                }
            }
        }
        key
    }
}
