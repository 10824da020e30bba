//! Keeps the children of a row that has lost its primary key from attaching to the winning row.
//!
//! Of the two rows of a [`KeyCollision`], the policy keeps that of the winning side. The other row
//! is *lost*, and its *survivor* is the merged row that the rule 'identified by' makes the same
//! row.

use std::collections::HashSet;

use rusqlite::Result;

use super::placement::Edits;
use super::resolver::Resolver;
use super::row::{Row, RowKey};
use super::suspects::Orphan;
use crate::planner::KeyCollision;

impl<'m> Resolver<'m> {
    /// Moves such children to the row that a rule identifies with their parent, or else detaches
    /// them.
    pub(crate) fn separate_collisions(&mut self, collisions: &[KeyCollision]) -> Result<()> {
        // Find the losing rows that can have children, each with the row that stands for it now.
        let mut lost_rows = Vec::new();
        let mut lost_keys = HashSet::new();
        for KeyCollision { our_table, key, .. } in collisions {
            let Some(relation) = self.model.relation(our_table) else {
                continue;
            };
            let columns = Vec::from_iter(relation.table.key.iter().map(|part| part.column));
            let row = Row::new(relation).with(&columns, key.clone());
            if self.model.keys_to(relation).next().is_some()
                && let Some(lost) = self.side(self.winner.other()).get(&row)?
            {
                // The 1 skips the primary key, by which the winning row would always match.
                let survivor = self.merged.identical(&lost, 1)?;
                if survivor.as_ref().is_none_or(|row| row.key() != lost.key()) {
                    lost_keys.insert(lost.key());
                }
                lost_rows.push((lost, survivor));
            }
        }

        // A unique key that includes a reference to a lost row does not show that two rows are the
        // same, so forget the replacements of such rows.
        for replacement in std::mem::take(&mut self.replaced) {
            if replacement.from.key() == replacement.to.key()
                || !self.refers_to_any(&replacement.from, &lost_keys)?
            {
                self.replaced.push(replacement);
            }
        }

        // Decide for each child whether it follows the survivor or is detached.
        let mut edits = Edits::new();
        let mut strays = Vec::new();
        for (lost, mut survivor) in lost_rows {
            // A row whose own parent is lost is not the same as a row of the winning parent.
            if self.refers_to_any(&lost, &lost_keys)? {
                survivor = None;
                lost_keys.insert(lost.key());
            }
            for key in self.model.keys_to(lost.relation) {
                // `complete` returns the values of these columns, or `None` if one is NULL.
                let values = survivor.as_ref().and_then(|row| row.complete(&key.to));
                // The lost row can have no children.
                if lost.complete(&key.to).is_none() {
                    continue;
                }
                for row in self.children_of_lost(key, &lost)? {
                    // A reference in a generated column cannot be assigned.
                    let is_writable = !key.from.iter().any(|&n| row.relation.is_generated(n));
                    // `redirect` returns false if changing the reference could go on forever.
                    let is_redirected = match &values {
                        // The child already refers to the survivor.
                        Some(values) if *values == lost.pick(&key.to) => true,
                        Some(values) if is_writable => {
                            self.redirect(&mut edits, key, &row, values.clone())
                        }
                        _ => false,
                    };
                    match &survivor {
                        Some(survivor) if is_redirected => {
                            self.report_new_parent(key, &row, &lost, survivor)?;
                        }
                        _ => strays.push(Orphan { key, row }),
                    }
                }
            }
        }
        self.collided = lost_keys;

        // Write the changes. Each can affect other rows, so read every row again first.
        for Orphan { key, row } in strays {
            if let Some(row) = self.merged.get(&row)? {
                self.detach(&Orphan { key, row }, "has lost its key to another row")?;
            }
        }
        for mut edit in edits.into_values() {
            if let Some(now) = self.merged.get(&edit.from)? {
                let columns = edit.from.differences(&edit.to);
                edit.to = now.with(&columns, edit.to.pick(&columns));
                edit.from = now;
                self.replace(edit)?;
            }
        }
        Ok(())
    }

    /// Returns true if a row of the losing side refers to one of these rows of that side.
    pub(crate) fn refers_to_any(
        &self,
        row: &Row<'m>,
        parents: &HashSet<RowKey<'m>>,
    ) -> Result<bool> {
        if parents.is_empty() {
            return Ok(false);
        }
        for key in self.model.keys_from(row.relation) {
            let parent = self
                .side(self.winner.other())
                .parent(self.model, key, row)?;
            if parent.is_some_and(|parent| parents.contains(&parent.key())) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
