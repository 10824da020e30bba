//! The set of published tables, in the form that a position holds.
//!
//! A [`Position`](crate::events::Position) has only a short hash of each name, so that its length
//! does not depend on the names.

use std::collections::BTreeSet;

use maniac_base::checksum;
use maniac_sql::Name;

/// The hexadecimal digits of a name's hash.
const DIGITS: usize = 12;

/// The hashes of the selected names. The empty set selects all tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableSelection(BTreeSet<u64>);

fn hash(name: &str) -> u64 {
    checksum(Name::from(name).folded().as_bytes()) % (1 << (4 * DIGITS))
}

impl TableSelection {
    pub(crate) fn of(names: &[Name]) -> TableSelection {
        TableSelection(names.iter().map(|name| hash(name)).collect())
    }

    /// Selects no table. A consumer has this selection just before a new snapshot.
    pub(crate) fn none() -> TableSelection {
        // The empty set would select all tables, so use a hash that stands for no name.
        TableSelection([0].into())
    }

    /// Returns true if the selection is a list of names, as opposed to all tables or none.
    pub(crate) fn is_list(&self) -> bool {
        !self.0.is_empty() && *self != TableSelection::none()
    }

    /// Returns true if the table is selected by its name.
    pub(crate) fn names(&self, table: &str) -> bool {
        self.0.contains(&hash(table))
    }

    pub(crate) fn includes(&self, table: &str) -> bool {
        self.0.is_empty() || self.names(table)
    }

    pub(crate) fn text(&self) -> String {
        self.0
            .iter()
            .map(|hash| format!("{hash:0DIGITS$x}"))
            .collect()
    }

    /// Parses the concatenated hashes. Returns `None` if the text is malformed.
    pub(crate) fn parse(text: &str) -> Option<TableSelection> {
        let hash = |start| u64::from_str_radix(text.get(start..start + DIGITS)?, 16).ok();
        (0..text.len())
            .step_by(DIGITS)
            .map(hash)
            .collect::<Option<_>>()
            .map(TableSelection)
    }
}
