//! The three-way merge of AUTOINCREMENT counters and header fields.

use maniac_history::HistoryError;
use maniac_history::settings::{Settings, number, number_value};
use maniac_sqlite_format::{Table, has_keyword};
use maniac_store::Snapshot;

use super::lineages::{Lineage, SideTable};
use super::plan::{MergePlan, Renumbered};
use super::tables::Decision;
use crate::conflict::{Conflict, Kind};

pub struct Sides {
    base: Settings,
    ours: Settings,
    theirs: Settings,
}

impl Sides {
    pub fn read(base: &Snapshot, ours: &Snapshot, theirs: &Snapshot) -> Result<Sides, HistoryError> {
        Ok(Sides { base: Settings::read(base)?, ours: Settings::read(ours)?, theirs: Settings::read(theirs)? })
    }

    /// Returns true if their side has changed a counter or a header field.
    pub fn changed_there(&self) -> bool {
        self.base != self.theirs
    }

    /// Returns the largest counter that a table of this name has on any side.
    pub fn max_counter(&self, table: &str) -> Option<i64> {
        [&self.base, &self.ours, &self.theirs].into_iter().filter_map(|side| side.sequences.get(table)).copied().max()
    }

    /// Merges the header fields. Different changes of the same field conflict.
    pub fn numbers(&self, plan: &mut MergePlan) {
        for (&name, &theirs) in &self.theirs.header {
            let number_of = |settings: &Settings| settings.header.get(name).copied().unwrap_or_default();
            let (base, ours) = (number_of(&self.base), number_of(&self.ours));
            if theirs == base || theirs == ours {
                continue;
            }
            if ours == base {
                plan.numbers.push((name, theirs));
            } else {
                plan.conflicting_numbers.push((name, theirs));
                let ours = Some(number_value(ours));
                plan.conflicts.push(Conflict::of_change(Kind::Both, number(name, base, theirs), ours));
            }
        }
    }

    /// Merges the counters. If both sides changed one, the larger value wins, so that no key is
    /// reused.
    pub fn counters(&self, lineages: &[Lineage], decisions: &[Decision], plan: &mut MergePlan) {
        for (lineage, decision) in lineages.iter().zip(decisions) {
            let Some(merged) =
                decision.merged.as_ref().filter(|merged| has_keyword(&merged.table.sql, "autoincrement"))
            else {
                continue;
            };
            let counter = |settings: &Settings, table: Option<&Table>| {
                table.and_then(|table| settings.sequences.get(&table.name).copied())
            };
            let of_side = |settings: &Settings, side: &Option<SideTable>| {
                counter(settings, side.as_ref().map(|present| &*present.table))
            };
            let base = counter(&self.base, lineage.base.as_deref());
            let (here, there) = (of_side(&self.ours, &lineage.ours), of_side(&self.theirs, &lineage.theirs));
            let counts = |side: &Option<SideTable>| {
                side.as_ref().is_some_and(|side| has_keyword(&side.table.sql, "autoincrement"))
            };
            let merged_counter = match (here == base, there == base) {
                _ if plan.rules.is_local(&merged.table.name) => here,
                // Dropping the table or its AUTOINCREMENT does not reset the other side's counter.
                _ if !counts(&lineage.ours) || !counts(&lineage.theirs) => here.max(there),
                (_, true) => here,
                (true, false) => there,
                (false, false) => here.max(there),
            };
            let is_here = |row: &&Renumbered| lineage.ours.as_ref().is_some_and(|ours| ours.table.name == row.table);
            let newest_id = plan.renumbered.iter().filter(is_here).map(|row| row.new).max();
            plan.counters.push((merged.table.name.clone(), merged_counter.max(newest_id)));
        }
    }
}
