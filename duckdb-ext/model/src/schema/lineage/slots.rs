//! Notices a table that may have been renamed, although a table of its name still exists.
//!
//! A commit pairs tables by their names, so it shows no rename for a swap or a rotation. A renamed
//! table keeps its row in `sqlite_schema`. That is no proof, because a new table may reuse the
//! rowid of a dropped one, and VACUUM lowers the rowids. It does keep their order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::source::SourceTable;

/// The row of each table in `sqlite_schema`, by the table's lower-case name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Slots(BTreeMap<String, Slot>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Slot {
    /// It is 0 if an earlier release has recorded the table.
    rowid: i64,
    /// A checksum of the names of the columns, which the lineage of an excluded table must not show.
    columns: u64,
}

impl Slots {
    pub(super) fn of(tables: &[SourceTable]) -> Slots {
        let slot = |table: &SourceTable| {
            let names = Vec::from_iter(table.columns.iter().map(|column| column.name.folded()));
            Slot {
                rowid: table.schema_rowid,
                columns: maniac_base::checksum(names.join("\0").as_bytes()),
            }
        };
        let slots = tables
            .iter()
            .map(|table| (table.name.folded(), slot(table)));
        Slots(slots.collect())
    }

    /// Returns the slots of tables whose rows are not known.
    pub(super) fn unknown(names: impl Iterator<Item = String>) -> Slots {
        Slots(names.map(|name| (name, Slot::default())).collect())
    }

    pub(super) fn has(&self, table: &str) -> bool {
        self.0.contains_key(table)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// Moves each slot from the first name of a pair to the second.
    pub(super) fn rename(&mut self, renames: &[(String, String)]) {
        // All names are released first, because tables may exchange them.
        let mut moved = Vec::new();
        for (from, to) in renames {
            moved.extend(self.0.remove(from).map(|slot| (to.clone(), slot)));
        }
        self.0.extend(moved);
    }

    /// Returns each pair of a table's name here, and another name that it may have in `next`.
    pub(super) fn possible_renames(&self, next: &Slots) -> Vec<(String, String)> {
        let has_moved = |(name, slot): &(&String, &Slot)| {
            next.0.get(*name).is_none_or(|now| now.rowid != slot.rowid)
        };
        let mut renames = Vec::new();
        for (from, _) in self.0.iter().filter(has_moved) {
            for to in next.0.keys() {
                if from != to && self.may_be_renamed(from, to, next) {
                    renames.push((from.clone(), to.clone()));
                }
            }
        }
        renames
    }

    /// Returns true if the table `from`, which has lost its rowid, may be the table `to` of `next`.
    fn may_be_renamed(&self, from: &str, to: &str, next: &Slots) -> bool {
        let original = self.0[from];
        let candidate = next.0[to];
        let has_its_rowid = candidate.rowid == original.rowid;
        let has_its_columns = candidate.columns == original.columns;
        if original.rowid == 0 || !(has_its_rowid || has_its_columns) {
            return false;
        }
        let namesake = next.0.get(from);
        let is_lowered = namesake.is_some_and(|now| now.rowid < original.rowid);
        let Some(earlier) = self.0.get(to) else {
            // After a VACUUM, a new table gets a rowid that another table has had.
            return has_its_rowid && (has_its_columns || !is_lowered);
        };
        if earlier.rowid == candidate.rowid {
            return false;
        }

        let is_vacuumed = is_lowered && candidate.rowid < earlier.rowid;
        if earlier.columns != candidate.columns {
            return has_its_columns || !is_vacuumed;
        }
        // The table `to` has kept its columns, so only one with the same columns can be in its place.
        let is_reordered = namesake
            .is_some_and(|now| (now.rowid < candidate.rowid) != (original.rowid < earlier.rowid));
        has_its_columns && (is_reordered || (has_its_rowid && !is_vacuumed))
    }
}
