//! Starts and ends the evolutions that a batch affects.

use std::time::Duration;

use maniac_model::source::TableChange;

use super::planner::Planner;
use crate::state::evolution::{Evolution, Stage};

impl Planner<'_> {
    /// Schedules the replacement of an overlay by a full copy, which is made between batches.
    /// Returns false if the batch must reload the table itself, because its last evolution has
    /// failed or can still be rolled back.
    pub(super) fn copy_in_background(&mut self, index: usize) -> bool {
        let table = self.tables[index].source.clone();
        match self.mapper.evolution_of(&table).map(|last| last.stage) {
            // A shadow that is being built will replace the overlay anyway.
            Some(Stage::Building) => true,
            Some(Stage::Failed(_) | Stage::Kept) => false,
            // The copy is an evolution to the same mapping, which need not keep the old table.
            Some(Stage::Done | Stage::RolledBack) | None => {
                let copy = Evolution {
                    is_copy: true,
                    mapping: self.mapper.mapping_of(&table),
                    ..self
                        .mapper
                        .new_evolution(&mut self.tables, &table, Duration::ZERO)
                };
                self.mapper.set_evolution(copy);
                true
            }
        }
    }

    /// Ends the evolutions of renamed tables. A record identifies its table by name, and another
    /// table may have that name after this commit.
    pub(super) fn end_evolutions_of_renamed(&mut self, changes: &[TableChange]) {
        for change in changes {
            let (Some(before), Some(after)) = (&change.before, &change.after) else {
                continue;
            };
            let Some(evolution) = self.mapper.evolution_of(before) else {
                continue;
            };
            if evolution.is_view || *before == after.name {
                continue;
            }
            // A shadow that is being built is abandoned, and a kept table can no longer be
            // restored.
            let stage = match evolution.stage {
                Stage::Building => {
                    Stage::Failed(format!("the source has renamed {before} to {}", after.name))
                }
                Stage::Kept => Stage::Done,
                Stage::Done | Stage::RolledBack | Stage::Failed(_) => continue,
            };
            self.drop_table(&evolution.shadow_name());
            self.mapper.set_evolution(Evolution { stage, ..evolution });
        }
    }
}
