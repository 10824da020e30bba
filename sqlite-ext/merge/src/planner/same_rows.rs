//! Lists the ids under which both sides have inserted what is known to be one row.

use std::collections::HashMap;

use maniac_sql::Name;

/// The reason why two inserts are one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sameness {
    /// The rule 'identified by' says so.
    Identified,
    /// Both sides have restored the same deleted row.
    Restored,
}

/// Such rows, by the name of their table and their id.
#[derive(Clone, Default)]
pub(crate) struct SameRows(HashMap<(Name, i64), Sameness>);

impl SameRows {
    pub(crate) fn insert(&mut self, table: &str, id: i64, sameness: Sameness) {
        self.0.insert((table.into(), id), sameness);
    }

    pub(crate) fn get(&self, table: &str, id: i64) -> Option<Sameness> {
        if self.0.is_empty() {
            return None;
        }
        self.0.get(&(table.into(), id)).copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}
