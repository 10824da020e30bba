//! Counts changed rows by operation.

use maniac_changeset::{Item, Op, Reader};

/// The numbers of changed rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "each field is named after its operation")]
pub struct RowCounts {
    pub inserts: u64,
    pub updates: u64,
    pub deletes: u64,
}

impl RowCounts {
    /// Counts one change.
    pub fn record(&mut self, op: Op) {
        match op {
            Op::Insert => self.inserts += 1,
            Op::Update => self.updates += 1,
            Op::Delete => self.deletes += 1,
        }
    }

    /// Returns the count of one operation.
    pub fn of(self, op: Op) -> u64 {
        match op {
            Op::Insert => self.inserts,
            Op::Update => self.updates,
            Op::Delete => self.deletes,
        }
    }

    /// Returns the sum of all operations.
    pub fn total(self) -> u64 {
        self.inserts + self.updates + self.deletes
    }

    /// Adds the changes of a changeset that this crate has written.
    pub(crate) fn with(mut self, changeset: &[u8]) -> RowCounts {
        for item in Reader::new(changeset) {
            if let Ok(Item::Change(change)) = item {
                self.record(change.op);
            }
        }
        self
    }
}
