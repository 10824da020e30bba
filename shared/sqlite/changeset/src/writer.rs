//! Writes a changeset.
//!
//! Only copied changes can be [`indirect`](crate::Change::indirect) here.

use maniac_base::Value;

use crate::{Change, Field, Op, Record, TableHeader, push_value};

/// Encodes table headers and changes into a buffer. The buffer can be drained at any time, so a
/// large changeset can be streamed.
#[derive(Clone, Debug, Default)]
pub struct Writer {
    out: Vec<u8>,
}

impl Writer {
    /// Creates an empty writer.
    pub fn new() -> Writer {
        Writer::default()
    }

    /// Returns the buffered bytes and empties the buffer.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.out)
    }

    /// Returns the number of buffered bytes.
    pub fn len(&self) -> usize {
        self.out.len()
    }

    /// Returns true if no bytes are buffered.
    pub fn is_empty(&self) -> bool {
        self.out.is_empty()
    }

    /// Starts the changes of a table.
    pub fn table(&mut self, header: &TableHeader<'_>) {
        header.write(&mut self.out);
    }

    /// Appends the two bytes that precede a change's records.
    fn start(&mut self, op: Op, indirect: bool) {
        self.out.extend([op as u8, u8::from(indirect)]);
    }

    /// Appends an insert, given the values of all columns.
    pub fn insert(&mut self, new: &[Value<'_>]) {
        self.start(Op::Insert, false);
        for value in new.iter() {
            push_value(&mut self.out, value);
        }
    }

    /// Appends a delete, given the values of all columns.
    pub fn delete(&mut self, old: &[Value<'_>]) {
        self.start(Op::Delete, false);
        for value in old.iter() {
            push_value(&mut self.out, value);
        }
    }

    /// Appends an insert or a delete of an already encoded record.
    pub fn whole_row(&mut self, op: Op, record: &[u8]) {
        debug_assert!(op != Op::Update);
        self.start(op, false);
        self.out.extend_from_slice(record);
    }

    /// Appends the update between two complete rows with the same key. Returns false, and appends
    /// nothing, if the rows are equal.
    pub fn update(&mut self, header: &TableHeader<'_>, old: Record<'_>, new: Record<'_>) -> bool {
        let start = self.out.len();
        self.start(Op::Update, false);

        // The old record has the key and the changed columns.
        let mut changed = false;
        for (i, (old, new)) in old.fields().zip(new.fields()).enumerate() {
            changed |= old != new && !header.is_key(i);
            let field = if old != new || header.is_key(i) {
                old
            } else {
                Field::UNDEFINED
            };
            self.out.extend_from_slice(field.bytes());
        }
        if !changed {
            self.out.truncate(start);
            return false;
        }

        // The new record has only the changed columns.
        for (i, (old, new)) in old.fields().zip(new.fields()).enumerate() {
            let field = if old != new && !header.is_key(i) {
                new
            } else {
                Field::UNDEFINED
            };
            self.out.extend_from_slice(field.bytes());
        }
        true
    }

    /// Appends a change that was read from another changeset.
    pub fn change(&mut self, change: &Change<'_>) {
        self.start(change.op, change.indirect);
        for record in [change.old, change.new].into_iter().flatten() {
            self.out.extend_from_slice(record.bytes());
        }
    }

    /// Appends a change whose records are already encoded.
    pub(crate) fn raw(&mut self, op: Op, indirect: bool, records: &[&[u8]]) {
        self.start(op, indirect);
        for record in records.iter() {
            self.out.extend_from_slice(record);
        }
    }
}
