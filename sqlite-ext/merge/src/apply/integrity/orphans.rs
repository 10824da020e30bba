//! Resolves foreign keys as if the parent row had been changed last: its children get the declared
//! action, and if one of them forbids the change, the change is withdrawn.

use std::collections::HashSet;

use maniac_base::Value;
use maniac_sqlite_host::ReferentialAction::{self, Cascade, Restrict, SetDefault, SetNull};
use rusqlite::Result;

use super::placement::Edits;
use super::resolver::{Replacement, Resolver};
use super::row::Row;
use super::suspects::Orphan;
use crate::conflict::{Conflict, Kind, Resolution};
use crate::three_way::Side;

/// An orphan whose parent row one side has deleted, or has given another key.
struct OrphanCase<'m> {
    orphan: Orphan<'m>,
    /// The side that still has the parent row.
    side: Side,
    /// The parent row on that side.
    parent: Row<'m>,
    /// The parent row in the merge, if it has another key there.
    changed: Option<Row<'m>>,
}

/// What has happened to the parent row of an orphan.
#[derive(Clone, Copy, PartialEq)]
enum ParentChange {
    Deleted,
    NewKey,
}

impl<'m> Resolver<'m> {
    /// Lists the new orphans as unresolved conflicts.
    pub(crate) fn list_orphans(&mut self, orphans: &[Orphan<'m>]) -> Result<()> {
        for orphan in orphans {
            // An orphan that we had before is not new. Neither is one of theirs, if only a rule
            // declares its key.
            let is_tolerated = orphan.key.is_rule && self.is_orphan_on(Side::Theirs, orphan)?;
            if is_tolerated || self.is_orphan_on(Side::Ours, orphan)? {
                continue;
            }
            let mut listed = conflict(orphan);
            // If the reference is ours, show the row as the existing one instead of the incoming
            // one.
            if self.has_reference(Side::Ours, orphan.key, &orphan.row)? {
                listed.current = listed.new.take();
            }
            self.conflicts.push(listed);
        }
        Ok(())
    }

    /// Returns true if a side has the row with the same reference, and lacks its parent too.
    fn is_orphan_on(&self, side: Side, Orphan { key, row }: &Orphan<'m>) -> Result<bool> {
        Ok(self.side(side).is_orphan(self.model, key, row)?
            && self.has_reference(side, key, row)?)
    }

    /// Returns the orphan as it is now, unless it has been resolved or has another reference.
    fn refreshed(&self, Orphan { key, row }: &Orphan<'m>) -> Result<Option<Orphan<'m>>> {
        let Some(current) = self.merged.get(row)? else {
            return Ok(None);
        };
        if current.pick(&key.from) != row.pick(&key.from) {
            return Ok(None);
        }
        let is_orphan = self.merged.is_orphan(self.model, key, &current)?;
        Ok(is_orphan.then_some(Orphan { key, row: current }))
    }

    /// Resolves all orphans but those that a side has too. `lists_theirs` reports their side's.
    pub(crate) fn resolve_orphans(&mut self, lists_theirs: bool) -> Result<()> {
        let mut tolerated = HashSet::new();
        // An unresolved conflict makes the merge fail, so there is no point in going on.
        while !self.conflicts.iter().any(Conflict::is_unresolved) {
            // Finish the pending writes first, so that the children of replaced rows are no
            // orphans.
            self.propagate()?;

            // Set aside the orphans that a side has too, because the merge did not cause them.
            let mut orphans = Vec::new();
            for orphan in self.suspects.take_orphans(self.model, &self.merged)? {
                let id = (orphan.key.id, orphan.row.key());
                if tolerated.contains(&id) || self.is_orphan_on(Side::Ours, &orphan)? {
                    tolerated.insert(id);
                } else if self.is_orphan_on(Side::Theirs, &orphan)? {
                    tolerated.insert(id);
                    let reason = Some(
                        "the row violates its foreign key in the source too, and is kept".into(),
                    );
                    let kept = Conflict {
                        reason,
                        resolution: Resolution::Replaced,
                        ..conflict(&orphan)
                    };
                    if lists_theirs && !orphan.key.is_rule {
                        self.conflicts.push(kept);
                    }
                } else {
                    // `take_orphans` has forgotten the row, so have the next round check it again.
                    self.suspects.add_orphan(&orphan);
                    orphans.push(orphan);
                }
            }
            if orphans.is_empty() {
                break;
            }

            let mut cases = Vec::new();
            for orphan in &orphans {
                cases.extend(self.examine(orphan)?);
            }
            // Actions come last, because a redirected row may no longer need one.
            if cases.len() == orphans.len() {
                self.follow_or_withdraw(&cases)?;
            }
        }
        Ok(())
    }

    /// Finds out what has happened to an orphan's parent. Resolves the orphan, unless that takes a
    /// referential action.
    /// In that case, returns what [`Resolver::follow`] needs to take the action.
    fn examine(&mut self, orphan: &Orphan<'m>) -> Result<Option<OrphanCase<'m>>> {
        self.propagate()?;
        // `None` means that the writes so far have left nothing to resolve for this row.
        let Some(orphan) = self.refreshed(orphan)? else {
            return Ok(None);
        };
        let Orphan { key, ref row } = orphan;
        // `None` means that the row to which the orphan has referred cannot be kept.
        let Some((side, parent)) = self.former_parent(&orphan)? else {
            self.detach(&orphan, "is not in the merge")?;
            return Ok(None);
        };
        // If the merge still has the parent row, only its referenced columns have changed. A rowid
        // that may mean another row on each side cannot show that.
        let changed = if self.has_common_key(&parent)? {
            self.merged.get(&parent)?
        } else {
            None
        };

        // If another row stands for the parent now, the orphan follows that row.
        // For a deleted parent, that is the new row which a rule identifies with it.
        let successor = match &changed {
            Some(changed) if key.on_update == Cascade => Some(changed.clone()),
            Some(_) => None,
            None => self.successor(side, &parent)?,
        };
        let mut edits = Edits::new();
        if let Some(values) = successor.and_then(|successor| successor.complete(&key.to))
            && self.redirect(&mut edits, key, row, values.clone())
        {
            let reason = format!(
                "its parent row in \"{}\" has another key now, and the row follows it",
                key.parent
            );
            self.report(
                Kind::ForeignKey,
                side,
                Some(row),
                Some(&row.with(&key.from, values)),
                reason,
            )?;
            for edit in edits.into_values() {
                self.replace(edit)?;
            }
            return Ok(None);
        }

        let case = OrphanCase {
            orphan,
            side,
            parent,
            changed,
        };
        if !self.plan.is_undo {
            return Ok(Some(case));
        }
        // In an undo the policy alone decides, so that 'ours' deletes no later row.
        if side == self.winner {
            self.withdraw(&case)?;
        } else {
            self.detach(&case.orphan, "is gone")?;
        }
        Ok(None)
    }

    /// Returns the row that an orphan has referred to, unless that row cannot be kept.
    fn former_parent(&self, Orphan { key, row }: &Orphan<'m>) -> Result<Option<(Side, Row<'m>)>> {
        // Search first on the side that the reference comes from.
        let first = if self.has_reference(self.winner, key, row)? {
            self.winner
        } else {
            self.winner.other()
        };
        for side in [first, first.other()] {
            if let Some(parent) = self.side(side).parent(self.model, key, row)? {
                // A parent of the losing side must not return if it was withdrawn for a constraint,
                // or if a row of the winner has taken its key.
                let is_lost =
                    self.discarded.contains(&parent.key()) || self.collided.contains(&parent.key());
                if is_lost && side != self.winner {
                    return Ok(None);
                }
                return Ok(Some((side, parent)));
            }
        }
        Ok(None)
    }

    /// Returns the new row that a rule identifies with a missing row of `side`.
    fn successor(&self, side: Side, missing: &Row<'m>) -> Result<Option<Row<'m>>> {
        // With 0, every identifying key is tried, including the primary key.
        let Some(row) = self.merged.identical(missing, 0)? else {
            return Ok(None);
        };
        // A row that existed beside the missing one on that side cannot be the same row.
        let is_new = self.version(side, &row)?.is_none();
        Ok(is_new.then_some(row))
    }

    /// Follows the actions of all cases. If some are forbidden, only withdraws their causes,
    /// because that may give the other orphans their parents back.
    fn follow_or_withdraw(&mut self, cases: &[OrphanCase<'m>]) -> Result<()> {
        let conflicts_before = self.conflicts.len();
        let mut blockers = Vec::new();
        self.merged.execute("SAVEPOINT maniac_actions")?;
        for (n, case) in cases.iter().enumerate() {
            blockers.extend(self.follow(case)?.into_iter().map(|blocker| (n, blocker)));
        }
        let mut forbidden = Vec::new();
        for (n, blocker) in blockers {
            // Another action may have deleted the row that was in the way, so check it again.
            if forbidden.last() != Some(&n) && self.refreshed(&blocker)?.is_some() {
                forbidden.push(n);
            }
        }
        if !forbidden.is_empty() {
            self.merged.execute("ROLLBACK TO maniac_actions")?;
            self.conflicts.truncate(conflicts_before);
        }
        self.merged.execute("RELEASE maniac_actions")?;
        for n in forbidden {
            if let Some(case) = self.examine(&cases[n].orphan)? {
                self.withdraw(&case)?;
            }
        }
        Ok(())
    }

    /// Follows the action of a case through all descendants, and returns the rows that forbid it.
    fn follow(&mut self, case: &OrphanCase<'m>) -> Result<Vec<Orphan<'m>>> {
        let first = match case.changed {
            Some(_) => ParentChange::NewKey,
            None => ParentChange::Deleted,
        };
        let mut queue = vec![(case.orphan.clone(), first)];
        let mut blockers = Vec::new();
        while let Some((orphan, parent)) = queue.pop() {
            let Some(orphan) = self.refreshed(&orphan)? else {
                continue;
            };
            let Orphan { key, ref row } = orphan;
            let (action, event) = match parent {
                ParentChange::Deleted => (key.on_delete, "is deleted"),
                ParentChange::NewKey => (key.on_update, "has another key"),
            };
            if self.pinned.contains(&row.key()) {
                blockers.push(orphan);
            } else if parent == ParentChange::Deleted && action == Cascade {
                self.delete(row)?;
                self.report_orphan(&orphan, case.side, None, event)?;
                for key in self.model.keys_to(row.relation) {
                    let children = self.merged.children(self.model, key, &row.pick(&key.to))?;
                    queue.extend(
                        children
                            .into_iter()
                            .map(|row| (Orphan { key, row }, ParentChange::Deleted)),
                    );
                }
            } else if let Some(reset) = self.reset(&orphan, action)? {
                // `reset` has followed SET NULL or SET DEFAULT, and no constraint has forbidden it.
                self.report_orphan(&orphan, case.side, Some(&reset), event)?;
            } else {
                blockers.push(orphan);
            }
        }
        Ok(blockers)
    }

    /// Follows SET NULL or SET DEFAULT, and returns the row if the constraints allow that.
    fn reset(
        &mut self,
        Orphan { key, row }: &Orphan<'m>,
        action: ReferentialAction,
    ) -> Result<Option<Row<'m>>> {
        let reset = match action {
            SetNull => row.with(&key.from, vec![Value::Null; key.from.len()]),
            SetDefault => row.with(&key.from, self.merged.defaults(row.relation, &key.from)?),
            Cascade | Restrict => return Ok(None),
        };
        // A default may itself refer to no row.
        if self.merged.is_orphan(self.model, key, &reset)? {
            return Ok(None);
        }
        Ok(self.update(row, &reset)?.ok())
    }

    /// Gives an orphan its parent row back. If a constraint forbids that too, the policy decides.
    fn withdraw(&mut self, case: &OrphanCase<'m>) -> Result<()> {
        let OrphanCase {
            orphan,
            side,
            parent,
            changed,
        } = case;
        let key = orphan.key;
        // Try this only once for each parent, so that the resolution ends. A row of the losing side
        // stays away if its own parent has lost its key to another row.
        let may_restore = self.restored.insert((key.id, parent.key()))
            && (*side == self.winner || !self.refers_to_any(parent, &self.collided)?);
        // The inner error of a write is a violated constraint, which `ok` turns into `None`.
        let restored = match changed {
            _ if !may_restore => None,
            Some(changed) => self
                .update(changed, &changed.with(&key.to, parent.pick(&key.to)))?
                .ok(),
            None => self.insert(parent)?.ok(),
        };
        let restored = match restored {
            // The winner's parent row must return, so it displaces the rows that have its unique
            // keys.
            None if *side == self.winner => {
                if let Some(changed) = changed {
                    self.delete(changed)?;
                }
                let imposed = self.impose(parent)?;
                if let Some(row) = &imposed {
                    self.pinned.insert(row.key());
                }
                imposed
            }
            None => return self.detach(orphan, "cannot be restored"),
            restored => restored,
        };

        let change = if changed.is_some() {
            "the change of its key"
        } else {
            "its deletion"
        };
        let reason = format!(
            "row {} of \"{}\" needs the row, so {change} is withdrawn",
            orphan.row.key_json(),
            key.child
        );
        self.report(
            Kind::ForeignKey,
            side.other(),
            changed.as_ref(),
            restored.as_ref(),
            reason,
        )?;
        if let Some(from) = changed
            && let Some(to) = restored
        {
            self.replaced.push(Replacement {
                from: from.clone(),
                to,
            });
        }
        Ok(())
    }

    /// Withdraws a reference of the losing side. The row gets the one that it has on the winning
    /// side. A row that is missing there is reset if its foreign key says so, and else deleted.
    pub(crate) fn detach(&mut self, orphan: &Orphan<'m>, event: &str) -> Result<()> {
        let Orphan { key, row } = orphan;
        let kept = match self.version(self.winner, row)? {
            // `visit` has made the merge fail, because the resolution keeps returning to this row.
            Some(_) if !self.visit(row) => return Ok(()),
            Some(preferred) => {
                // A generated reference cannot be assigned, so take all of the winner's values.
                let is_generated = key.from.iter().any(|&n| row.relation.is_generated(n));
                let columns = if is_generated {
                    row.differences(&preferred)
                } else {
                    key.from.clone()
                };
                let to = row.with(&columns, preferred.pick(&columns));
                self.replace(Replacement {
                    from: row.clone(),
                    to: to.clone(),
                })?;
                Some(to)
            }
            None => self.reset(orphan, key.on_delete)?,
        };
        if kept.is_none() {
            self.delete(row)?;
            self.discard(row);
        }
        self.report_orphan(orphan, self.winner.other(), kept.as_ref(), event)
    }

    /// Lists an orphan that was deleted, or is now `kept` with another reference. `event` says what
    /// has happened to its parent row, and `side` is the side whose row has lost.
    fn report_orphan(
        &mut self,
        orphan: &Orphan<'m>,
        side: Side,
        kept: Option<&Row<'m>>,
        event: &str,
    ) -> Result<()> {
        let outcome = if kept.is_some() {
            "loses its reference"
        } else {
            "is deleted"
        };
        let reason = format!(
            "its parent row in \"{}\" {event}, so the row {outcome}",
            orphan.key.parent
        );
        // A cascade that one side has caused can reach a row that only the other side has. That
        // side is then reported as the loser.
        let is_of_other_side = self.version(side, &orphan.row)?.is_none()
            && self.version(side.other(), &orphan.row)?.is_some();
        let loser = if is_of_other_side { side.other() } else { side };
        self.report(Kind::ForeignKey, loser, Some(&orphan.row), kept, reason)
    }
}

/// Describes an orphan as an unresolved conflict.
fn conflict(Orphan { key, row }: &Orphan<'_>) -> Conflict {
    let reason = format!("the row would refer to no row of {}", key.parent);
    let new = Some(row.json());
    let current = Some(format!("refers to no row of {}", key.parent));
    Conflict {
        new,
        current,
        ..Conflict::new(Kind::ForeignKey, &key.child, row.key_json(), Some(reason))
    }
}
