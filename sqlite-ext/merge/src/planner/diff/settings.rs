//! Reads the AUTOINCREMENT counters and the header fields of both sides, and merges the fields.
//!
//! The header fields are the numbers that an application sets by pragmas, such as `user_version`.

use maniac_history::HistoryError;
use maniac_history::settings::{Settings, number, number_value};
use maniac_store::Snapshot;

use crate::conflict::{Conflict, Kind};
use crate::planner::plan::MergePlan;

/// The settings of the base and of both sides.
pub(crate) struct Sides {
    pub base: Settings,
    pub ours: Settings,
    pub theirs: Settings,
}

impl Sides {
    pub(crate) fn read(
        base: &Snapshot,
        ours: &Snapshot,
        theirs: &Snapshot,
    ) -> Result<Sides, HistoryError> {
        Ok(Sides {
            base: Settings::read(base)?,
            ours: Settings::read(ours)?,
            theirs: Settings::read(theirs)?,
        })
    }

    /// Returns true if their side has changed a counter or a header field.
    pub(crate) fn changed_there(&self) -> bool {
        self.base != self.theirs
    }

    /// Returns the largest counter that a table of this name has on any side.
    pub(crate) fn max_counter(&self, table: &str) -> Option<i64> {
        [&self.base, &self.ours, &self.theirs]
            .into_iter()
            .filter_map(|side| side.sequences.get(table))
            .copied()
            .max()
    }

    /// Merges the header fields. Different changes of the same field conflict.
    pub(crate) fn numbers(&self, plan: &mut MergePlan) {
        for (&name, &theirs) in &self.theirs.header {
            let number_of =
                |settings: &Settings| settings.header.get(name).copied().unwrap_or_default();
            let base = number_of(&self.base);
            let ours = number_of(&self.ours);
            if theirs == base || theirs == ours {
                continue;
            }
            if ours == base {
                plan.numbers.push((name, theirs));
            } else {
                plan.conflicting_numbers.push((name, theirs));
                let ours = Some(number_value(ours));
                // `number` describes their change of the field as a change of a row.
                plan.conflicts.push(Conflict::of_change(
                    Kind::Both,
                    number(name, base, theirs),
                    ours,
                ));
            }
        }
    }
}
