//! Merges another branch's changes into this one as a single version, for `maniac_merge`.

use std::collections::HashSet;

use maniac_base::Version;
use maniac_changeset::Group;
use maniac_history::{
    Constraints, MergeOptions, MergePlan, Prefer, Rename, RowConflict, SchemaConflict, Statement, merge_plan,
};
use maniac_store::{MergeBases, Snapshot};
use rusqlite::Connection;

use super::changeset::{Applied, changed_tables};
use super::compile_check::reason;
use super::engine::{Engine, is_constraint};
use super::foreign_keys::Violations;
use super::guard::SettingsGuard;
use super::key_collisions::{Side, misplaced_rows};
use super::objects::{Objects, broken, is_refusal};
use super::options::Options;
use super::qualify::qualified;
use super::transaction::{Atomic, Savepoint};
use super::{constraints, settings, virtual_tables};
use crate::conflict_report::{Conflict, Kind, Policy, Resolution, object_key};
use crate::connection::with_database_of;
use crate::errors::{VfsError, VfsResult};
use crate::private_connection::to_snapshot;

/// The changes that a merge brings into the branch.
#[derive(Clone, Copy)]
pub enum Source<'s> {
    /// Those of the branch with this name.
    Branch(&'s str),
    /// Those of the origin. Its column order is kept, so that other clones see only appended
    /// columns.
    Origin,
    /// The inverse of the transaction between two snapshots. No merge is recorded.
    Revert { before: &'s Snapshot, after: &'s Snapshot },
}

/// Runs in a merge's transaction, just before it commits.
pub type BeforeCommit<'b> = &'b dyn Fn(&Snapshot, &[Conflict]) -> VfsResult<()>;

/// The result of a merge.
#[derive(Default)]
pub struct Merged {
    pub applied: Applied,
    /// If the merge was rolled back, the values of `on_conflict` with which it would succeed.
    pub viable_policies: Vec<&'static str>,
    pub ancestor: Version,
    pub source: Version,
    /// True if the branch has taken the source's pages, so that no rows were counted.
    pub is_fast_forward: bool,
}

/// Merges changes row by row into the branch that this connection has open as `main`.
pub fn merge(
    db: &Connection,
    source: Source<'_>,
    options: &Options,
    before_commit: BeforeCommit<'_>,
) -> VfsResult<Merged> {
    let guard = SettingsGuard::new(db)?;
    // Take the write lock first, so that no commit falls between the comparison and the merge.
    let mut atomic = Atomic::begin(db, true)?;
    let (bases, ours, theirs) = snapshots(db, source)?;
    let constraints = options.renumbers.then(|| constraints::read(db)).transpose()?;
    let is_revert = matches!(source, Source::Revert { .. });
    let sides = Sides { bases: &bases, ours: &ours, theirs: &theirs, renames: &options.renames, constraints, source };
    let mut merged = Merged { ancestor: bases.newest.version(), source: theirs.version(), ..Merged::default() };
    let trial = Savepoint::begin(db)?;
    let source_changed = attempt(db, &sides, options.policy, &guard, &mut atomic, &mut merged.applied)?;
    if merged.applied.rolled_back {
        drop(trial);
        merged.viable_policies = viable_policies(db, &sides, &guard, &mut atomic, &mut merged.applied)?;
    } else if source_changed && !options.is_dry_run {
        trial.keep()?;
        before_commit(&ours, &merged.applied.conflicts)?;
        if is_revert { atomic.commit() } else { commit_merge(db, atomic, &theirs) }?;
        tracing::info!(rows = merged.applied.rows, "merge committed");
    }
    Ok(merged)
}

/// Commits a transaction, and records that it merges `source`.
pub fn commit_merge(db: &Connection, atomic: Atomic<'_>, source: &Snapshot) -> VfsResult<()> {
    let set_parent = |parent| {
        with_database_of(db, |database| {
            database.set_merged(parent);
            Ok(())
        })
    };
    set_parent(Some((source.branch(), source.version())))?;
    let committed = force_commit(db).and_then(|()| atomic.commit());
    set_parent(None).and(committed)
}

/// The merge bases and the two branches.
struct Sides<'s> {
    bases: &'s MergeBases,
    ours: &'s Snapshot,
    theirs: &'s Snapshot,
    renames: &'s [Rename],
    /// Present if colliding rows are renumbered.
    constraints: Option<Constraints>,
    source: Source<'s>,
}

/// Runs the merge in the open transaction. Returns true if the source branch has changes.
fn attempt(
    db: &Connection,
    sides: &Sides<'_>,
    policy: Policy,
    guard: &SettingsGuard<'_>,
    atomic: &mut Atomic<'_>,
    applied: &mut Applied,
) -> VfsResult<bool> {
    let mut theirs_first = HashSet::new();
    loop {
        let (prefer, renumber) = (preference(policy), sides.constraints.as_ref());
        let options = MergeOptions {
            prefer,
            renames: sides.renames,
            theirs_first: &theirs_first,
            has_their_order: matches!(sides.source, Source::Origin),
            renumber,
        };
        let mut plan = merge_plan(sides.bases, sides.ours, sides.theirs, options)?;
        if matches!(sides.source, Source::Revert { .. }) {
            // The ids of reverted rows must not be assigned again. A rebuilt table needs its
            // counter.
            let MergePlan { counters, statements, .. } = &mut plan;
            counters.retain(|(table, _)| statements.iter().any(|statement| statement.name == *table));
        }
        constraints::check_not_shared(&plan.renumbered, sides.ours, sides.theirs)?;
        applied.renumbered = plan.renumbered.clone();
        applied.conflicts = conflicts(&plan, policy);
        applied.conflicts.extend(virtual_tables::refused(db, &plan));
        let unresolved = plan.schema_conflicts.iter().any(|conflict| !conflict.resolved);
        applied.conflicts.extend(misplaced(db, sides.theirs, &plan, policy)?);
        let is_final = |conflict: &Conflict| matches!(conflict.kind, Kind::VirtualTable | Kind::ForeignKey);
        let unresolved = unresolved || applied.conflicts.iter().any(is_final);
        applied.rolled_back = unresolved || policy == Policy::Abort && !plan.conflicts.is_empty();
        if !applied.rolled_back && plan.source_changed {
            let trial = Savepoint::begin(db)?;
            atomic.hide_temp_triggers()?;
            if let Some(table) = execute_plan(db, sides, &plan, policy, guard, applied)? {
                theirs_first.insert(table);
                continue;
            }
            trial.keep()?;
        }
        return Ok(plan.source_changed);
    }
}

/// Returns the rows that a policy would leave referring to another row than before.
fn misplaced(db: &Connection, theirs: &Snapshot, plan: &MergePlan, policy: Policy) -> VfsResult<Vec<Conflict>> {
    if plan.collisions.is_empty() || policy == Policy::Abort {
        return Ok(Vec::new());
    }
    let source = to_snapshot(theirs)?;
    let ours = Side { db, table: |collision| &collision.our_table };
    let theirs = Side { db: &source, table: |collision| &collision.their_table };
    let (loser, winner) = if policy == Policy::Omit { (theirs, ours) } else { (ours, theirs) };
    misplaced_rows(plan, &loser, &winner).map_err(VfsError::sql)
}

/// Returns true if the merged database violates more foreign keys than either branch did.
fn adds_violations(db: &Connection, sides: &Sides<'_>) -> VfsResult<bool> {
    let before = Violations::count(&to_snapshot(sides.ours)?)?.max(Violations::count(&to_snapshot(sides.theirs)?)?);
    Ok(Violations::count(db)? > before)
}

/// Tries both policies after a refusal, and returns those that succeed. The conflicts that only
/// such a trial reaches are added to `refused`, so that no policy resolves an unlisted conflict.
fn viable_policies(
    db: &Connection,
    sides: &Sides<'_>,
    guard: &SettingsGuard<'_>,
    atomic: &mut Atomic<'_>,
    refused: &mut Applied,
) -> VfsResult<Vec<&'static str>> {
    let identity = |conflict: &Conflict| (conflict.kind.name(), conflict.table.clone(), conflict.key.clone());
    let mut listed: HashSet<_> = refused.conflicts.iter().map(identity).collect();
    let mut policies = Vec::new();
    for (name, policy) in [("ours", Policy::Omit), ("theirs", Policy::Replace)] {
        let trial = Savepoint::begin(db)?;
        let mut applied = Applied::default();
        let outcome = attempt(db, sides, policy, guard, atomic, &mut applied);
        drop(trial);
        match outcome {
            // An interrupt or a full disk has rolled back the transaction.
            Err(error) if db.is_autocommit() => return Err(error),
            // Any other error is reported when the caller chooses this policy.
            outcome => policies.extend((outcome.is_ok() && !applied.rolled_back).then_some(name)),
        }
        refused.conflicts.extend(applied.conflicts.into_iter().filter(|conflict| listed.insert(identity(conflict))));
    }
    refused.conflicts.iter_mut().for_each(|conflict| conflict.resolution = Resolution::Aborted);
    Ok(policies)
}

fn preference(policy: Policy) -> Prefer {
    match policy {
        Policy::Abort => Prefer::Neither,
        Policy::Replace => Prefer::Theirs,
        Policy::Omit => Prefer::Ours,
    }
}

/// Forces a commit. A merge must be recorded even if it changes nothing here, so that later merges
/// do not report the same conflicts.
fn force_commit(db: &Connection) -> VfsResult<()> {
    let version: i64 = db.query_row("PRAGMA main.user_version", (), |row| row.get(0)).map_err(VfsError::sql)?;
    db.execute_batch(&format!("PRAGMA main.user_version = {version}")).map_err(VfsError::sql)
}

/// Returns the merge bases, this connection's snapshot, and the source's snapshot.
pub fn snapshots(db: &Connection, source: Source<'_>) -> VfsResult<(MergeBases, Snapshot, Snapshot)> {
    with_database_of(db, |database| {
        let version = database.version()?;
        let store = database.store();
        let ours = store.snapshot(database.branch(), version)?;
        let name = match source {
            Source::Branch(name) => name,
            Source::Origin => maniac_sync::TRACKING_BRANCH,
            Source::Revert { before, after } => {
                let bases =
                    MergeBases { newest: after.clone(), others: Vec::new(), pruned: Vec::new(), is_up_to_date: true };
                return Ok((bases, ours, before.clone()));
            }
        };
        let (_, theirs) = store.newest_snapshot(store.refs().branch(name)?.id)?;
        Ok((ours.merge_bases(&theirs)?, ours, theirs))
    })
}

/// Executes the plan. If the new definition of a table rejects our rows, stops and returns that
/// table, so that the caller can roll back and plan again.
fn execute_plan(
    db: &Connection,
    sides: &Sides<'_>,
    plan: &MergePlan,
    policy: Policy,
    guard: &SettingsGuard<'_>,
    applied: &mut Applied,
) -> VfsResult<Option<String>> {
    let conflicting = if policy == Policy::Replace { &plan.conflicting[..] } else { &[] };
    // Apply both sets together: a conflicting row may have to be deleted before another is
    // inserted.
    let mut changes = Group::new();
    for changeset in [&plan.changes[..], conflicting] {
        changes.add(changeset).map_err(VfsError::sql)?;
    }
    let changes = changes.finish();
    let replayed = replayed(plan, policy)?;
    let mut tables: Vec<String> = plan.statements.iter().map(|statement| statement.name.clone()).collect();
    for changeset in [&changes, &plan.appended] {
        tables.extend(changed_tables(changeset)?);
    }
    // Resolving a conflict can remove a row that others refer to, also where keys are not enforced.
    let checks_keys = guard.foreign_keys() || policy != Policy::Abort;
    let earlier = if checks_keys { Violations::find(db, "main", &tables)? } else { Violations::default() };
    let mut engine = Engine::new(db, "main", Policy::Abort);
    engine.run(&plan.renumbering)?;
    if !engine.conflicts.is_empty() {
        applied.rolled_back = true;
        let reason = Some("a row cannot take a new id; add 'keep ids' to on_conflict".to_owned());
        applied
            .conflicts
            .extend(engine.conflicts.drain(..).map(|conflict| Conflict { reason: reason.clone(), ..conflict }));
        return Ok(None);
    }
    drop(engine);
    let objects = Objects::new(db, plan, preference(policy))?;
    for Statement { sql, kind, name, fills, otherwise } in &plan.statements {
        let mut done = db.execute_batch(&qualified(sql, "main"));
        if done.as_ref().is_err_and(is_refusal) && !otherwise.is_empty() {
            done = otherwise.iter().try_for_each(|sql| db.execute_batch(sql));
        }
        match done {
            Err(error) if *fills && is_constraint(&error) => return Ok(Some(name.clone())),
            Err(error) if is_refusal(&error) => {
                let conflict = broken(kind, name, reason(&error));
                applied.rolled_back = true;
                applied.conflicts.push(schema_conflict(&conflict, Resolution::Aborted));
                return Ok(None);
            }
            done => done.map_err(VfsError::sql)?,
        }
    }
    let passes = [(&changes, &plan.appended, policy), (&replayed, &plan.appended_replayed, reversed(policy))];
    for (changes, appended, policy) in passes {
        let mut engine = Engine::new(db, "main", policy);
        engine.reshaped = plan.reshaped.clone();
        engine.our_unique_indexes = &plan.our_unique_indexes;
        engine.run(changes)?;
        engine.append(appended)?;
        applied.rows += engine.rows;
        applied.conflicts.append(&mut engine.conflicts);
        applied.rolled_back |= policy == Policy::Abort && !applied.conflicts.is_empty();
    }
    let mut engine = Engine::new(db, "main", Policy::Abort);
    engine.by_hidden_rowid = true;
    engine.run(&plan.by_hidden_rowid)?;
    applied.rows += engine.rows;
    applied.rolled_back |= !engine.conflicts.is_empty();
    applied.conflicts.append(&mut engine.conflicts);
    drop(engine);
    // A constraint of the losing side must not remove rows of the preferred side.
    let harms_winner =
        |conflict: &Conflict| conflict.kind == Kind::Constraint && plan.redefined_by_loser.contains(&conflict.table);
    applied.rolled_back |= applied.conflicts.iter().any(harms_winner);
    if applied.rolled_back {
        return Ok(None);
    }
    for conflict in objects.finish()? {
        let resolution = if policy == Policy::Replace { Resolution::Replaced } else { Resolution::Omitted };
        let resolution = if conflict.resolved { resolution } else { Resolution::Aborted };
        applied.rolled_back |= !conflict.resolved;
        applied.conflicts.push(schema_conflict(&conflict, resolution));
    }
    if applied.rolled_back {
        return Ok(None);
    }
    virtual_tables::finish(db, "main", &plan.indexes)?;
    settings::finish(db, plan, policy).map_err(VfsError::sql)?;
    let has_lost_rows = applied.conflicts.iter().any(|conflict| matches!(conflict.kind, Kind::Both | Kind::Constraint));
    if guard.foreign_keys() || checks_keys && has_lost_rows {
        let broken = Violations::find(db, "main", &tables)?.since(&earlier.renamed(&plan.renamed));
        applied.rolled_back = !broken.is_empty() && (guard.foreign_keys() || adds_violations(db, sides)?);
        if applied.rolled_back {
            applied.conflicts.extend(broken);
        }
    }
    Ok(None)
}

/// Returns our changes to the tables that were refilled with the source branch's rows.
fn replayed(plan: &MergePlan, policy: Policy) -> VfsResult<Vec<u8>> {
    let mut changes = Group::new();
    let conflicting = if policy == Policy::Omit { &plan.conflicting_replayed[..] } else { &[] };
    for changeset in [&plan.replayed[..], conflicting] {
        changes.add(changeset).map_err(VfsError::sql)?;
    }
    Ok(changes.finish())
}

/// Returns the equivalent policy for replaying our own changes.
fn reversed(policy: Policy) -> Policy {
    match policy {
        Policy::Abort => Policy::Abort,
        Policy::Replace => Policy::Omit,
        Policy::Omit => Policy::Replace,
    }
}

fn conflicts(plan: &MergePlan, policy: Policy) -> Vec<Conflict> {
    let unresolved = plan.schema_conflicts.iter().any(|conflict| !conflict.resolved);
    let resolution = match policy {
        Policy::Replace if !unresolved => Resolution::Replaced,
        Policy::Omit if !unresolved => Resolution::Omitted,
        _ => Resolution::Aborted,
    };
    let objects = plan.schema_conflicts.iter().map(|conflict| schema_conflict(conflict, resolution));
    let rows = plan.conflicts.iter().cloned().map(|RowConflict { theirs, ours }| Conflict {
        table: theirs.table,
        op: Some(theirs.op),
        kind: Kind::Both,
        key: theirs.key,
        old: theirs.old,
        new: theirs.new,
        current: ours,
        resolution,
        reason: None,
    });
    objects.chain(rows).collect()
}

fn schema_conflict(conflict: &SchemaConflict, resolution: Resolution) -> Conflict {
    let SchemaConflict { kind, name, reason, base, ours, theirs, is_resolvable, .. } = conflict.clone();
    Conflict {
        table: "sqlite_schema".into(),
        op: None,
        kind: if is_resolvable { Kind::Schema } else { Kind::Broken },
        key: object_key(&kind, &name),
        old: base,
        new: theirs,
        current: ours,
        resolution,
        reason: Some(format!("{kind} \"{name}\": {reason}")),
    }
}
