//! A span of transactions, compared as a whole and by the part of the schema that they name.

use std::collections::BTreeSet;

use maniac_base::PageNo;
use maniac_diff::{Captured, DiffError, Tracker, changed_rows};

use crate::case::targets;
use crate::pages::FilePages;

pub struct Span {
    start: FilePages,
    pub transactions: usize,
    rowids: BTreeSet<i64>,
    tables: BTreeSet<String>,
}

impl Span {
    pub fn from(start: &FilePages) -> Span {
        Span {
            start: start.clone(),
            transactions: 0,
            rowids: BTreeSet::new(),
            tables: BTreeSet::new(),
        }
    }

    /// What one more transaction names.
    pub fn add(&mut self, captured: &Captured) {
        self.transactions += 1;
        self.rowids.extend(changed_rows(&captured.schema));
        self.tables.extend(
            targets(&captured.changeset)
                .into_iter()
                .map(|(table, _)| table),
        );
    }

    /// Checks that the partial and the full comparison agree in both directions. Returns in how
    /// many of the two the partial one sufficed.
    pub fn check(&self, end: &FilePages) -> usize {
        let rowids = Vec::from_iter(self.rowids.iter().copied());
        let mut sufficed = 0;
        for (old, new) in [(&self.start, end), (end, &self.start)] {
            let dirty: Vec<PageNo> = new.dirty_since(old);
            let compare = |tracker: Tracker| {
                let captured = tracker.capture(old, new, &dirty)?;
                Ok::<_, DiffError>((captured.schema, captured.changeset))
            };
            let partial_tracker =
                Tracker::of_part(old, &rowids, self.tables.iter().map(String::as_str));
            match partial_tracker.and_then(compare) {
                Ok(part) => {
                    assert!(
                        part == Tracker::new(old).and_then(compare).unwrap(),
                        "{:?} {rowids:?}",
                        self.tables
                    );
                    sufficed += 1;
                }
                Err(DiffError::BeyondPart) => {}
                Err(error) => panic!("{error}"),
            }
        }
        sufficed
    }
}
