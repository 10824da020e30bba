//! The three-way merge of AUTOINCREMENT counters.

use maniac_history::settings::Settings;
use maniac_sqlite_format::{Table, has_keyword};

use crate::planner::diff::settings::Sides;
use crate::planner::matching::lineages::{Lineage, SideTable};
use crate::planner::plan::{MergePlan, Renumbered};
use crate::planner::schema::tables::Decision;

impl Sides {
    /// Merges the counters. If both sides changed one, the larger value wins, so that no key is
    /// reused.
    pub(crate) fn counters(
        &self,
        lineages: &[Lineage],
        decisions: &[Decision],
        plan: &mut MergePlan,
    ) {
        for (lineage, decision) in lineages.iter().zip(decisions) {
            let Some(merged) = decision
                .merged
                .as_ref()
                .filter(|merged| has_keyword(&merged.table.sql, "autoincrement"))
            else {
                continue;
            };
            let counter = |settings: &Settings, table: Option<&Table>| {
                table.and_then(|table| settings.sequences.get(table.name.as_str()).copied())
            };
            let of_side = |settings: &Settings, side: &Option<SideTable>| {
                counter(settings, side.as_ref().map(|present| &*present.table))
            };
            let base = counter(&self.base, lineage.base.as_deref());
            let here = of_side(&self.ours, &lineage.ours);
            let there = of_side(&self.theirs, &lineage.theirs);
            let counts = |side: &Option<SideTable>| {
                side.as_ref()
                    .is_some_and(|side| has_keyword(&side.table.sql, "autoincrement"))
            };
            // The rows of a table with the rule 'local' are not merged, so neither is its counter.
            let merged_counter = if plan.rules.is_local(&merged.table.name) {
                here
            } else if !counts(&lineage.ours) || !counts(&lineage.theirs) {
                // Dropping the table or its AUTOINCREMENT does not reset the other side's counter.
                here.max(there)
            } else if there == base {
                here
            } else if here == base {
                there
            } else {
                here.max(there)
            };

            // The counter must also cover the new ids of renumbered rows.
            let is_here = |row: &&Renumbered| {
                lineage
                    .ours
                    .as_ref()
                    .is_some_and(|ours| ours.table.name == row.table)
            };
            let newest_id = plan
                .renumbered
                .iter()
                .filter(is_here)
                .map(|row| row.new)
                .max();
            plan.counters
                .push((merged.table.name.clone(), merged_counter.max(newest_id)));
        }
    }
}
