//! Moves the rows of materialized views between the hot tier and the lake.

use std::collections::BTreeSet;

use maniac_model::error::Result;
use maniac_model::schema::{MirrorTable, Step};
use maniac_model::sql::{Name, Sql};

use super::merged::MergedTable;
use super::sink::{TierMoveProgress, TieredSink, first_slice};
use super::{LakeInventory, LakeTable};
use crate::{SinkOperations, delta};

impl TieredSink {
    /// Prepares a merged view for new rows of the keys in the column `r0` of `keys`, and returns the
    /// table that takes them. Returns `None` if the view is not merged.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn hide_keys(&self, view: &Name, keys: &Sql) -> Result<Option<Sql>> {
        let Some(merged) = self.merged.get(view) else {
            return Ok(None);
        };
        merged.hide(self.connection(), keys)?;
        Ok(Some(self.connection().target.table(&merged.hot())))
    }

    /// Returns the views that must be computed again, because their snapshots are unusable.
    /// [`SinkOperations::find_drift`] finds them.
    pub fn take_lost_views(&mut self) -> Vec<Name> {
        std::mem::take(&mut self.lost_views)
    }

    /// Returns the views whose rows may have to move for a new inventory.
    pub(super) fn movable_views(&self, inventory: &LakeInventory) -> BTreeSet<Name> {
        let with_old = inventory.views.iter().filter(|(_, lake)| lake.has_old());
        let merged = self.merged.iter().filter(|(_, merged)| merged.is_view);
        let merged = merged.map(|(name, _)| name);
        with_old
            .map(|(name, _)| name)
            .chain(merged)
            .cloned()
            .collect()
    }

    /// Moves one slice of a view, in the caller's transaction. Without a `table`, the view is no
    /// longer one that may read the lake.
    pub(super) fn step_view(
        &mut self,
        inventory: &LakeInventory,
        name: &Name,
        table: Option<&MirrorTable>,
    ) -> Result<TierMoveProgress> {
        let before = self.merged.get(name).cloned();
        if before.as_ref().is_some_and(|merged| !merged.is_view) {
            return Ok(TierMoveProgress::Finished);
        }
        let both = table.zip(inventory.views.get(name));
        let both = both.filter(|(table, lake)| can_merge(table, lake));
        let current = before.as_ref().map(|merged| &merged.ranges);
        let desired = both.and_then(|(_, lake)| lake.old.as_ref().or(current));
        let desired = desired.cloned().unwrap_or_default();

        let mut merged = match (before, both) {
            (Some(merged), _) => merged,
            (None, Some((table, lake))) if !desired.is_empty() => {
                let mut merged = MergedTable::begin(self.connection(), table, self.next_number())?;
                merged.is_view = true;
                merged.point_at(table, inventory, lake);
                self.native.alter(&Step::RenameTable {
                    from: name.clone(),
                    to: merged.hot(),
                })?;
                merged
            }
            (None, _) => return Ok(TierMoveProgress::Finished),
        };

        let lake = both.map(|(_, lake)| lake);
        let to_fetch = merged.ranges.without(&desired);
        if !to_fetch.is_empty() {
            let slice = first_slice(to_fetch, lake, &merged);
            merged.fetch(self.connection(), &self.link().lake, &slice)?;
        } else if let Some((table, lake)) = both
            && !desired.is_empty()
        {
            let mut next = merged.clone();
            next.point_at(table, inventory, lake);
            let slice = first_slice(desired.without(&merged.ranges), Some(lake), &merged);
            next.ranges = merged.ranges.with(&slice);
            if next == merged {
                merged.shrink(self.connection())?;
                return Ok(TierMoveProgress::Finished);
            }
            merged.advance(self.connection(), &self.link().lake, table, &next)?;
            merged = next;
        } else {
            // No row is read from the lake any more, so the hot table replaces the view.
            let from = self.unmerge(name)?.unwrap_or_default();
            let to = name.clone();
            self.native.alter(&Step::RenameTable { from, to })?;
            return Ok(TierMoveProgress::Finished);
        }
        self.create_view(name, None, merged)?;
        Ok(TierMoveProgress::MayHaveMore)
    }
}

/// Returns true if both tiers have the view with the same columns, and the same rowid among them.
fn can_merge(table: &MirrorTable, lake: &LakeTable) -> bool {
    table.key_is_rowid
        && table.columns == lake.table.columns
        && table.output_columns() == lake.table.output_columns()
        && delta::is_possible(table)
}
