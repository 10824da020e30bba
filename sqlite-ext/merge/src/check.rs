//! Runs the last stage of a merge: applies its plan in a savepoint, and resolves constraints.

use std::collections::{BTreeSet, HashSet};

use maniac_base::Value;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Atomic, Connection};
use maniac_store::Snapshot;

use crate::apply::guard::SettingsGuard;
use crate::apply::key_collisions::{BranchKeys, misplaced_rows};
use crate::apply::plan::{Execution, execute_plan};
use crate::apply::savepoint::Savepoint;
use crate::apply::virtual_tables;
use crate::conflict::{Conflict, Kind, Policy, Resolution};
use crate::error::Result;
use crate::identity::ledger::{self, REPLACED, RESTORED, RecordKey, commit_event, undo_event};
use crate::identity::relocation::relocate;
use crate::identity::restoration::{Restoration, needs_records};
use crate::matching::Matching;
use crate::outcome::{Applied, Merged};
use crate::planner::MergePlan;
use crate::schema_cache::schema_of;
use crate::sides::{Incoming, Sides};
use crate::three_way::Pair;

/// Returns the conflicts of a plan, and whether they prevent it.
pub(crate) fn planned(plan: &MergePlan, policy: Policy) -> Applied {
    // An unresolved conflict of the schema prevents the whole merge, so no row is resolved either.
    let unresolved = plan.schema_conflicts.iter().any(Conflict::is_unresolved);
    let resolution = if unresolved {
        Resolution::Aborted
    } else {
        policy.resolution()
    };
    let conflicts = plan.schema_conflicts.iter().chain(&plan.conflicts);
    let conflicts = conflicts.map(|conflict| Conflict {
        resolution,
        ..conflict.clone()
    });
    let mut applied = Applied {
        rows: 0,
        conflicts: conflicts.chain(plan.refusals.iter().cloned()).collect(),
        rolled_back: unresolved
            || !plan.refusals.is_empty()
            || (policy == Policy::Abort && !plan.conflicts.is_empty()),
        renumbered: plan.renumbered.clone(),
        unchecked: Vec::new(),
        renumbered_source: Vec::new(),
    };
    refuse_omitted_changes(plan, &mut applied);
    applied
}

/// Refuses a merge whose policy leaves out a side's schema change, but takes rows of that side.
/// Those rows may depend on the change, or record that the migration has run.
fn refuse_omitted_changes(plan: &MergePlan, applied: &mut Applied) {
    for conflict in &mut applied.conflicts {
        if let Some(side) = conflict.omits_change_of.take()
            && plan.has_rows_of[side]
        {
            conflict.resolution = Resolution::Aborted;
            if let Some(reason) = &mut conflict.reason {
                *reason += "; the policy would omit one side's schema change, but keep its rows";
            }
            applied.rolled_back = true;
        }
    }
}

/// Applies the plan of a merge in a transaction that is already open.
pub(crate) struct Check<'m> {
    pub db: &'m Connection,
    pub guard: &'m SettingsGuard<'m>,
    pub atomic: Atomic<'m>,
    pub sides: Sides<'m>,
}

impl Check<'_> {
    /// Makes the changes, unless a conflict prevents them. Also returns true if they need a commit.
    pub(crate) fn run(&mut self, policy: Policy) -> Result<(Merged, bool)> {
        let db = self.db;
        let mut merged = self.sides.summary();

        // An undo that changes neither a row nor these header fields is refused as empty.
        let header = || {
            ["schema_version", "user_version", "application_id"].map(|name| {
                db.pragma_query_value(Some("main"), name, |row| row.get::<_, i64>(0))
                    .ok()
            })
        };
        let is_undo = matches!(self.sides.source, Incoming::Revert { .. });
        let header_before = is_undo.then(header);

        let trial = Savepoint::begin(db)?;
        let applied = &mut merged.applied;
        let source_changed = self.attempt(policy, applied)?;
        if !applied.rolled_back
            && applied.rows == 0
            && header_before.is_some_and(|before| before == header())
        {
            applied.refuse_empty_undo();
        }
        // The reasons speak of two branches, which an undo does not have.
        if is_undo {
            for conflict in &mut applied.conflicts {
                conflict.name_sides_of_undo();
            }
        }

        if !applied.rolled_back {
            trial.keep()?;
            return Ok((merged, source_changed));
        }
        // Dropping the savepoint rolls the attempt back.
        drop(trial);
        self.sides.add_remedies(&mut applied.conflicts)?;
        Ok((merged, false))
    }

    /// Runs the merge in the open transaction. Returns true if the source branch has changes.
    pub(crate) fn attempt(&mut self, policy: Policy, applied: &mut Applied) -> Result<bool> {
        // An undo has been planned already. That plan serves only the first pass.
        let mut prepared = self.sides.prepared.take();
        let db = self.db;
        let guard = self.guard;
        let Sides { ours, theirs, .. } = &self.sides;
        // The tables whose new definition has rejected our rows. Each causes another plan.
        let mut theirs_first = HashSet::new();
        loop {
            let mut plan = match prepared.take() {
                Some(plan) => plan,
                None => self.sides.plan(policy, &theirs_first)?,
            };
            // `refused` lists the virtual tables whose modules this connection lacks.
            let missing_modules = virtual_tables::refused(db, &plan);
            let misplaced = misplaced(db, Pair { ours, theirs }, &plan, policy)?;
            plan.refusals.extend(missing_modules);
            plan.refusals.extend(misplaced);
            // `planned` starts the result with the conflicts that are known before any write.
            *applied = planned(&plan, policy);
            if applied.rolled_back || !plan.source_changed {
                return Ok(plan.source_changed);
            }

            // Give our rows the ids that the plan assumes, and execute it.
            let trial = Savepoint::begin(db)?;
            self.atomic.hide_temp_triggers()?;
            if let Some(matching) = &self.sides.matching {
                // `relocate` moves rows to other ids, together with the references to them.
                // `ours` may be a draft in which the rows have moved, but `db` has the stored
                // version.
                let stored = &matching.sides.ours.snapshot;
                let rules = matching.identities.rules_in(stored)?;
                relocate(db, stored, &matching.alignment.sides.ours, &rules)?;
            }
            let execution = execute_plan(db, &plan, policy, guard, Pair { ours, theirs }, applied)?;
            if let Execution::Replan { table } = execution {
                theirs_first.insert(table);
                continue;
            }

            // Add the conflicts that only the executed plan reveals.
            refuse_omitted_changes(&plan, applied);
            // These are rows in which an undo's policy has mixed the values of two different rows.
            let mixed_rows = self.sides.mixed_rows(&applied.conflicts)?;
            applied.rolled_back |= !mixed_rows.is_empty();
            applied.conflicts.extend(mixed_rows);
            if !applied.rolled_back {
                self.record_restored_ids()?;
                // A record would make an undo that has restored nothing look like a change.
                if applied.rows > 0 || !plan.is_undo {
                    self.record_replaced_ids(&plan, &applied.conflicts)?;
                }
                // Report the values that triggers count, and that the merge may have left wrong.
                let counters = plan
                    .counted
                    .conflicts(&applied.conflicts, &plan.rules, policy);
                applied.rolled_back = counters.iter().any(Conflict::is_unresolved);
                applied.conflicts.extend(counters);
                applied.renumbered_source = self.sides.reused.new_ids.rows().collect();
            }
            if !applied.rolled_back {
                // The values that have lost by a rule are listed too, although they need no policy.
                applied.conflicts.append(&mut plan.superseded);
                self.sides.add_stale_counters(&mut applied.conflicts)?;
            }

            // Record the changed ids, so that later merges can follow their rows.
            // A merge of two merge bases keeps its changed ids in memory instead.
            if let Some(Matching { alignment, .. }) = &self.sides.matching
                && !applied.rolled_back
                && !matches!(self.sides.source, Incoming::Base)
            {
                let moved = alignment.record(db, Pair { ours, theirs }, &plan)?;
                applied.renumbered = moved.ours;
                applied.renumbered_source = moved.theirs;
            }
            trial.keep()?;
            return Ok(plan.source_changed);
        }
    }

    /// Records the rows that an undo restores under other ids, so that merges can follow them.
    fn record_restored_ids(&self) -> Result<()> {
        let Sides {
            ours,
            options,
            restored_ids,
            reused,
            ..
        } = &self.sides;
        // Combine the ids that the rows have got since the restored version with those that they
        // get now, because later rows have taken theirs.
        let moves = restored_ids.then(&reused.new_ids);
        // A followed file belongs to its application, and a single branch has nothing to merge, so
        // neither gets a record.
        let is_of_file = options.scope.as_ref().is_some_and(|scope| scope.is_of_file);
        if moves.is_empty() || is_of_file || ours.store().refs().all_branches()?.len() == 1 {
            return Ok(());
        }
        let event = undo_event(ours.store(), ours.branch(), ours.version());
        for row in moves.rows() {
            ledger::record(
                self.db,
                &RecordKey::new(&event, &row.table, row.old),
                Some(row.new),
            )?;
        }
        Ok(())
    }

    /// Records the ids that may mean other rows from now on, and the rows that return after their
    /// deletion. Only the log would show either.
    fn record_replaced_ids(&self, plan: &MergePlan, resolved: &[Conflict]) -> Result<()> {
        let Sides { source, ours, .. } = &self.sides;
        // A virtual base is never committed.
        if matches!(source, Incoming::Base) || !needs_records(ours.store())? {
            return Ok(());
        }

        let mut records = BTreeSet::new();
        if let Incoming::Revert { before, after } = *source {
            let undo = Restoration {
                head: ours,
                restored: before,
                undone: Some(after),
            };
            records = undo.records()?;
        }
        // The policy has given the id of each collision to one of its two rows.
        let event = commit_event(REPLACED, ours);
        for collision in plan
            .collisions
            .iter()
            .filter(|collision| collision.is_automatic_id)
        {
            if let Some(id) = collision.key.first().and_then(Value::as_integer) {
                records.insert(RecordKey::new(&event, &collision.our_table, id));
            }
        }
        let event = commit_event(RESTORED, ours);
        for conflict in resolved
            .iter()
            .filter(|conflict| conflict.overrules_deletion())
        {
            let table = plan.tables.table(&conflict.table);
            if table.is_some_and(|table| table.rowid_alias.is_some())
                && let Some(id) = conflict.id()
            {
                records.insert(RecordKey::new(&event, &conflict.table, id));
            }
        }
        for key in &records {
            ledger::record(self.db, key, None)?;
        }
        Ok(())
    }

    /// Tries both policies after a refusal, and returns those that succeed. The conflicts that only
    /// a trial reaches are added to `refused`, so that no policy resolves an unlisted conflict.
    pub(crate) fn viable_policies(&mut self, refused: &mut Applied) -> Result<Vec<&'static str>> {
        let identity = |conflict: &Conflict| {
            (
                conflict.kind.name(),
                conflict.table.clone(),
                conflict.key.clone(),
            )
        };
        let mut listed: HashSet<_> = refused.conflicts.iter().map(identity).collect();
        let lists_orphans = refused
            .conflicts
            .iter()
            .any(|conflict| conflict.kind == Kind::ForeignKey);
        let mut policies = Vec::new();
        for (name, policy) in [("ours", Policy::Ours), ("theirs", Policy::Theirs)] {
            let trial = Savepoint::begin(self.db)?;
            let mut applied = Applied::default();
            let outcome = self.attempt(policy, &mut applied);
            drop(trial);
            match outcome {
                // An interrupt or a full disk has rolled back the transaction.
                Err(error) if self.db.is_autocommit() => return Err(error),
                // Any other error is reported when the caller chooses this policy.
                Err(_) => {}
                Ok(_) if applied.rolled_back => {}
                Ok(_) => policies.push(name),
            }

            // A restored parent row is the resolution of its orphan's conflict, and loses no
            // values, so it is not listed beside that conflict.
            applied
                .conflicts
                .retain(|conflict| !(lists_orphans && conflict.restores_parent()));
            for conflict in applied.conflicts {
                if listed.insert(identity(&conflict)) {
                    refused.conflicts.push(conflict);
                }
            }
        }

        // The trials were rolled back, so none of their conflicts is resolved.
        for conflict in &mut refused.conflicts {
            if conflict.is_unresolved() {
                continue;
            }
            // Cut the reason, because its rest describes a resolution that has not happened.
            if conflict.kind == Kind::Constraint
                && let Some(reason) = &mut conflict.reason
            {
                reason.truncate(reason.find("; ").unwrap_or(reason.len()));
            }
            conflict.resolution = Resolution::Aborted;
        }
        Ok(policies)
    }
}

/// Returns the rows that a policy would leave referring to another row than before.
pub(crate) fn misplaced(
    db: &Connection,
    Pair { ours, theirs }: Pair<&Snapshot>,
    plan: &MergePlan,
    policy: Policy,
) -> Result<Vec<Conflict>> {
    // No check is needed without colliding keys, if the resolution of constraints moves such rows
    // itself, or if the collision aborts the merge anyway.
    if plan.collisions.is_empty() || plan.resolves_constraints || policy == Policy::Abort {
        return Ok(Vec::new());
    }
    let source = to_snapshot(theirs)?;
    let ours = BranchKeys {
        db,
        keys: plan.rules.foreign_keys(db, &*schema_of(ours)?)?,
        table: |collision| &collision.our_table,
    };
    let theirs = BranchKeys {
        db: &source,
        keys: plan.rules.foreign_keys(&source, &*schema_of(theirs)?)?,
        table: |collision| &collision.their_table,
    };
    let (loser, winner) = if policy == Policy::Ours {
        (theirs, ours)
    } else {
        (ours, theirs)
    };
    Ok(misplaced_rows(plan, &loser, &winner)?)
}
