//! Merges another branch's changes, or the inverse of a transaction, as a single version.
//!
//! In each function, `db` has `branch` open as `main`, and has no open transaction.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;

use maniac_base::{BranchId, PageSource, Version};
use maniac_sqlite_format::Table;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Atomic, Branch, Vfs, edit_draft};
use maniac_store::{MergeBases, Snapshot, VersionRef};
use rusqlite::Connection;

use crate::apply::guard::SettingsGuard;
use crate::apply::key_collisions::{Side, misplaced_rows};
use crate::apply::plan::execute_plan;
use crate::apply::savepoint::Savepoint;
use crate::apply::{constraints, virtual_tables};
use crate::bookkeeping::is_bookkeeping;
use crate::conflict::{Conflict, Kind, Policy, Resolution};
use crate::counters::Recounter;
use crate::error::{MergeError, Result};
use crate::fast_forward::fast_forward;
use crate::identity::alignment::{OURS, THEIRS};
use crate::identity::relocation::{relocate, relocated};
use crate::identity::trace::Node;
use crate::matching::{Identities, Matching};
use crate::options::{Options, Renumbers};
use crate::outcome::{Applied, Merged};
use crate::planner::{Constraints, MergeOptions, MergePlan, merge_plan};
use crate::release::Releases;
use crate::review::keep_for_review;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::virtual_base::{self, Base};

/// The changes that a merge brings into the branch.
#[derive(Clone, Copy)]
pub enum Source<'s> {
    /// Those of the branch with this name.
    Branch(&'s str),
    /// Those of the origin. Its column order is kept, so that other clones see only appended
    /// columns.
    Origin,
    /// Those of another merge base, for a virtual one.
    Base,
    /// The inverse of the transaction between two snapshots. No merge is recorded.
    Revert { before: &'s Snapshot, after: &'s Snapshot },
}

impl Source<'_> {
    /// Returns the merge bases and the source's snapshot.
    fn resolve(self, ours: &Snapshot) -> Result<(MergeBases, Snapshot)> {
        let name = match self {
            Source::Branch(name) => name,
            Source::Origin => maniac_sync::TRACKING_BRANCH,
            Source::Base => unreachable!("merge bases are found by the merge that needs them"),
            Source::Revert { before, after } => {
                let bases =
                    MergeBases { newest: after.clone(), others: Vec::new(), pruned: Vec::new(), is_up_to_date: true };
                return Ok((bases, before.clone()));
            }
        };
        let (_, theirs) = ours.store().newest_snapshot(ours.store().refs().branch(name)?.id)?;
        Ok((ours.merge_bases(&theirs)?, theirs))
    }
}

/// Merges the branch named `source`, by a fast-forward if possible.
///
/// # Errors
/// `BadRename`, `AmbiguousRename`, `UnmatchedRows` or `Host`. [`Merged::outcome`] reports conflicts.
pub fn merge(db: &Connection, branch: &Branch, source: &str, options: &Options) -> Result<Merged> {
    let (source, ours) = (Source::Branch(source), branch.vfs.snapshot(db)?);
    let (bases, theirs) = source.resolve(&ours)?;
    // A source without new commits merges even if a schema is unreadable.
    if bases.is_up_to_date && bases.newest.version() == theirs.version() {
        return Ok(Merged { ancestor: theirs.version(), source: theirs.version(), ..Merged::default() });
    }
    maniac_connection::check_is_plain(&theirs)?;
    fast_forward(db, branch, &bases, &ours, &theirs, options)?
        .map_or_else(|| merge_rows(db, branch, source, options), Ok)
}

/// Gives the branch its earlier content again, and returns the new version.
///
/// # Errors
/// `BadArgument` if the database was empty then, or `Host`.
pub fn reset(db: &Connection, branch: &Branch, at: VersionRef) -> Result<Version> {
    let target = branch.store.snapshot(branch.id, branch.store.refs().resolve(branch.id, at)?)?;
    if target.page_count() == 0 {
        return Err(MergeError::BadArgument("the database did not exist yet at that point; choose a later one".into()));
    }
    Ok(branch.lock(db, &|| !branch.vfs.is_interrupted(db))?.restore(&target)?)
}

/// Merges changes row by row.
pub fn merge_rows(db: &Connection, branch: &Branch, source: Source<'_>, options: &Options) -> Result<Merged> {
    let guard = &SettingsGuard::new(db)?;
    // Take the write lock first, so that no commit falls between the comparison and the merge.
    let atomic = Atomic::begin(db, branch.vfs, true)?;
    let ours = &branch.vfs.snapshot(db)?;
    let mut sides = Sides::new(source, ours.clone(), options)?;
    sides.read_constraints(db)?;
    if !matches!(source, Source::Revert { .. }) {
        sides.match_rows(&|identities, base, nodes, policy| {
            merge_drafts(branch.vfs, options, identities, base, nodes, policy)
        })?;
    }
    let mut merged = sides.summary();
    let mut merge = RowMerge { db, guard, atomic, sides, prepared: None };
    let trial = Savepoint::begin(db)?;
    let source_changed = merge.attempt(options.policy, &mut merged.applied)?;
    if merged.applied.rolled_back {
        drop(trial);
        merged.viable_policies = merge.viable_policies(&mut merged.applied)?;
    } else if source_changed && !options.is_dry_run {
        trial.keep()?;
        if matches!(source, Source::Origin) {
            keep_for_review(db, ours, &merged.applied.conflicts)?;
        }
        if matches!(source, Source::Revert { .. }) {
            merge.atomic.commit()
        } else {
            merge.atomic.commit_merge(&merge.sides.theirs)
        }?;
        tracing::info!(rows = merged.applied.rows, "merge committed");
    }
    Ok(merged)
}

/// Merges two merge bases into a draft. Also returns their conflicts.
fn merge_drafts(
    vfs: &dyn Vfs,
    options: &Options,
    identities: &Rc<Identities>,
    base: &Base,
    nodes: [&Node; 2],
    policy: Policy,
) -> Result<(Node, Vec<Conflict>)> {
    let options = Options { policy, renames: Vec::new(), ..options.clone() };
    let (mut applied, mut matching) = (Applied::default(), None);
    let draft = edit_draft(&nodes[OURS].snapshot, |db| {
        let (guard, sides) = (&SettingsGuard::new(db)?, Sides::of_bases(db, &options, identities, base, nodes)?);
        let mut merge = RowMerge { db, guard, atomic: Atomic::begin(db, vfs, true)?, sides, prepared: None };
        merge.attempt(policy, &mut applied)?;
        applied.outcome("between merge bases")?;
        matching = merge.sides.matching;
        Result::Ok(merge.atomic.commit()?)
    })?;
    let node = matching.expect("merge bases are matched").into_node(draft, &applied.renumbered);
    Ok((node, applied.conflicts))
}

/// Merges two nodes into a draft, and also returns their conflicts.
type MergeBasesWith<'m> = &'m dyn Fn(&Rc<Identities>, &Base, [&Node; 2], Policy) -> Result<(Node, Vec<Conflict>)>;

/// The inputs of a merge.
pub struct Sides<'m> {
    source: Source<'m>,
    bases: MergeBases,
    ours: Snapshot,
    pub theirs: Snapshot,
    options: &'m Options,
    /// Present if colliding rows are renumbered.
    constraints: Option<Constraints>,
    /// Present once the three snapshots have been replaced by those in which equal keys mean one row.
    matching: Option<Matching>,
    releases: Releases,
}

impl<'m> Sides<'m> {
    pub fn new(source: Source<'m>, ours: Snapshot, options: &'m Options) -> Result<Sides<'m>> {
        let (bases, theirs) = source.resolve(&ours)?;
        Ok(Sides {
            source,
            bases,
            ours,
            theirs,
            options,
            constraints: None,
            matching: None,
            releases: Releases::default(),
        })
    }

    /// Returns the inputs for a merge of two merge bases. `db` has the content of the first.
    fn of_bases(
        db: &Connection,
        options: &'m Options,
        identities: &Rc<Identities>,
        base: &Base,
        nodes: [&Node; 2],
    ) -> Result<Sides<'m>> {
        let (matching, [newest, ours, theirs]) = Matching::new(identities, base, nodes, OURS, &Default::default())?;
        let bases = MergeBases { newest, others: Vec::new(), pruned: Vec::new(), is_up_to_date: false };
        let mut sides = Sides {
            source: Source::Base,
            bases,
            ours,
            theirs,
            options,
            constraints: None,
            matching: Some(matching),
            releases: Releases::default(),
        };
        sides.read_constraints(db)?;
        let mut renumbered = sides.constraints.take().unwrap_or_default().renumbered;
        renumbered.extend(identities.tables.iter().cloned());
        sides.constraints = Some(Constraints { renumbered, ..constraints::read(db, &sides.ours, &identities.rules)? });
        Ok(sides)
    }

    /// Reduces the merge bases to one in the release of both sides, and gives each row one id.
    fn match_rows(&mut self, merge: MergeBasesWith<'_>) -> Result<()> {
        let (snapshots, is_pull) =
            ([&self.bases.newest, &self.ours, &self.theirs], matches!(self.source, Source::Origin));
        let identities =
            Rc::new(Identities::read(snapshots, self.constraints.as_ref(), self.rules(self.options.policy)?, is_pull)?);
        let base = virtual_base::build(&self.bases, &|base, nodes, policy| merge(&identities, base, nodes, policy))?;
        let base = base.inspect(|_| self.bases.others.clear()).unwrap_or_else(|| Base::stored(&self.bases.newest));
        let (stored, policy) = ([&base.node.snapshot, &self.ours, &self.theirs], self.options.policy);
        let keeper = if self.ours.branch() == BranchId::MAIN && !is_pull { OURS } else { THEIRS };
        self.releases = match is_pull && !self.options.merges_schemas {
            true => Releases::of_pull(stored, policy)?,
            false => Releases::of_branches(stored, is_pull, keeper, policy)?,
        };
        let nodes = [&self.ours, &self.theirs].map(Node::stored);
        let (mut matching, aligned) =
            Matching::new(&identities, &base, nodes.each_ref(), keeper, &self.releases.lookup_ids)?;
        [self.bases.newest, self.ours, self.theirs] = aligned;
        if let Some(upgraded) = &self.releases.base {
            self.bases.newest = relocated(upgraded, &matching.alignment.base, &identities.rules)?;
        }
        let has_origin = self.ours.store().refs().branch(maniac_sync::TRACKING_BRANCH).is_ok();
        if keeper == OURS && has_origin && self.constraints.is_some() {
            // Pushed ids never change, so their rows get the new ids, as in the opposite merge.
            std::mem::swap(&mut self.ours, &mut self.theirs);
            let opposite = self.plan(self.options.policy, &HashSet::new());
            std::mem::swap(&mut self.ours, &mut self.theirs);
            self.theirs = matching.renumber_theirs(&self.theirs, &opposite?.renumbered)?;
        }
        self.matching = Some(matching);
        Ok(())
    }

    /// Enables renumbering for the tables that the rules or the options name.
    fn read_constraints(&mut self, db: &Connection) -> Result<()> {
        let (rules, is_pull) = (self.rules(self.options.policy)?, matches!(self.source, Source::Origin));
        let is_renumbered = |table: &&Arc<Table>| match self.options.renumbers {
            _ if rules.is_local(&table.name) || is_bookkeeping(table) => false,
            // Nothing refers to a row without a key, and two devices may well record equal events.
            Renumbers::Declared => rules.renumbers(&table.name) || is_pull && table.key.is_empty(),
            Renumbers::All => true,
            Renumbers::Nothing => false,
        };
        let schema = schema_of(&self.ours)?;
        let tables =
            HashSet::from_iter(schema.tables.iter().filter(is_renumbered).map(|table| table.name.to_ascii_lowercase()));
        if !tables.is_empty() {
            self.constraints = Some(Constraints { renumbered: tables, ..constraints::read(db, &self.ours, &rules)? });
        }
        Ok(())
    }

    /// Returns the result of a merge that has changed nothing yet.
    pub fn summary(&self) -> Merged {
        let ancestor = self.releases.upgraded_from.unwrap_or(self.bases.newest.version());
        Merged { ancestor, source: self.theirs.version(), ..Merged::default() }
    }

    /// Returns the rules that the merge follows.
    pub fn rules(&self, policy: Policy) -> Result<Rules> {
        match self.options.scope {
            Some(_) => Ok(Rules::default()),
            None => Rules::merged(&self.bases.newest, &self.ours, &self.theirs, policy),
        }
    }

    pub fn plan(&self, policy: Policy, theirs_first: &HashSet<String>) -> Result<MergePlan> {
        let options = MergeOptions {
            policy,
            renames: &self.options.renames,
            theirs_first,
            has_their_order: matches!(self.source, Source::Origin),
            renumber: self.constraints.as_ref(),
            rules: &self.rules(policy)?,
            may_repeat: self.options.may_repeat,
            is_upgraded: self.releases.base.is_some(),
            scope: self.options.scope.as_ref(),
        };
        let plan_from = |bases: &MergeBases| merge_plan(bases, &self.ours, &self.theirs, options);
        let mut plan = match &self.matching {
            Some(matching) => matching.plan(&self.bases, [&self.ours, &self.theirs], policy, &plan_from)?,
            None => plan_from(&self.bases)?,
        };
        if matches!(self.source, Source::Revert { .. }) {
            // The ids of reverted rows must not be assigned again. A rebuilt table needs its counter.
            let MergePlan { counters, statements, .. } = &mut plan;
            counters.retain(|(table, _)| statements.iter().any(|statement| statement.name == *table));
        }
        plan.conflicts.extend(self.releases.conflicts.iter().cloned());
        plan.source_changed |= self.releases.base.is_some();
        Ok(plan)
    }
}

/// Returns the conflicts of a plan, and whether they prevent it.
pub fn planned(plan: &MergePlan, policy: Policy) -> Applied {
    let unresolved = plan.schema_conflicts.iter().any(Conflict::is_unresolved);
    let resolution = if unresolved { Resolution::Aborted } else { policy.resolution() };
    let conflicts = plan.schema_conflicts.iter().chain(&plan.conflicts);
    let conflicts = conflicts.map(|conflict| Conflict { resolution, ..conflict.clone() });
    Applied {
        rows: 0,
        conflicts: conflicts.chain(plan.refusals.iter().cloned()).collect(),
        rolled_back: unresolved || !plan.refusals.is_empty() || policy == Policy::Abort && !plan.conflicts.is_empty(),
        renumbered: plan.renumbered.clone(),
        unchecked: Vec::new(),
        renumbered_source: Vec::new(),
    }
}

/// A merge whose transaction is open.
pub struct RowMerge<'m> {
    pub db: &'m Connection,
    pub guard: &'m SettingsGuard<'m>,
    pub atomic: Atomic<'m>,
    pub sides: Sides<'m>,
    /// The plan of the first attempt, if it was made before the transaction.
    pub prepared: Option<MergePlan>,
}

impl RowMerge<'_> {
    /// Runs the merge in the open transaction. Returns true if the source branch has changes.
    pub fn attempt(&mut self, policy: Policy, applied: &mut Applied) -> Result<bool> {
        let (db, guard, Sides { ours, theirs, .. }) = (self.db, self.guard, &self.sides);
        let mut theirs_first = HashSet::new();
        loop {
            let mut plan = self.prepared.take().map_or_else(|| self.sides.plan(policy, &theirs_first), Ok)?;
            let refusals = [virtual_tables::refused(db, &plan), misplaced(db, [ours, theirs], &plan, policy)?];
            plan.refusals.extend(refusals.concat());
            *applied = planned(&plan, policy);
            if !applied.rolled_back && plan.source_changed {
                let trial = Savepoint::begin(db)?;
                self.atomic.hide_temp_triggers()?;
                if let Some(Matching { sides, alignment, .. }) = &self.sides.matching {
                    relocate(db, &sides[OURS].snapshot, &alignment.sides[OURS], &plan.rules)?;
                }
                if let Some(table) = execute_plan(db, &plan, policy, guard, [ours, theirs], applied)? {
                    theirs_first.insert(table);
                    continue;
                }
                if !applied.rolled_back {
                    self.recount(&plan, policy, applied)?;
                }
                applied.conflicts.extend(plan.superseded.into_iter().filter(|_| !applied.rolled_back));
                if let Some(Matching { alignment, .. }) = &self.sides.matching
                    && !applied.rolled_back
                    && !matches!(self.sides.source, Source::Base)
                {
                    [applied.renumbered, applied.renumbered_source] =
                        alignment.record(db, [ours, theirs], &plan.renumbered, &plan.renamed)?;
                }
                trial.keep()?;
            }
            return Ok(plan.source_changed);
        }
    }

    /// Corrects the values that triggers count, once all rows are in place.
    fn recount(&self, plan: &MergePlan, policy: Policy, applied: &mut Applied) -> Result<()> {
        let Sides { bases, ours, theirs, .. } = &self.sides;
        let new_ids = HashMap::from_iter(plan.renumbered.iter().map(|row| ((&row.table[..], row.old), row.new)));
        let recounter = Recounter { db: self.db, states: [&bases.newest, ours, theirs], new_ids, policy };
        let doubtful = recounter.run(&plan.counted.recounts, &applied.conflicts)?;
        applied.rolled_back |= doubtful.iter().any(Conflict::is_unresolved);
        applied.conflicts.extend(doubtful);
        Ok(())
    }

    /// Tries both policies after a refusal, and returns those that succeed. The conflicts that only
    /// a trial reaches are added to `refused`, so that no policy resolves an unlisted conflict.
    fn viable_policies(&mut self, refused: &mut Applied) -> Result<Vec<&'static str>> {
        let identity = |conflict: &Conflict| (conflict.kind.name(), conflict.table.clone(), conflict.key.clone());
        let mut listed: HashSet<_> = refused.conflicts.iter().map(identity).collect();
        let lists_orphans = refused.conflicts.iter().any(|conflict| conflict.kind == Kind::ForeignKey);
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
                outcome => policies.extend((outcome.is_ok() && !applied.rolled_back).then_some(name)),
            }
            // A restored parent row is the resolution of its orphan's conflict, and loses no values.
            applied.conflicts.retain(|conflict| !(lists_orphans && conflict.restores_parent()));
            refused
                .conflicts
                .extend(applied.conflicts.into_iter().filter(|conflict| listed.insert(identity(conflict))));
        }
        for conflict in refused.conflicts.iter_mut().filter(|conflict| !conflict.is_unresolved()) {
            // The reason would describe a resolution that has not happened.
            conflict.reason.take_if(|_| conflict.kind == Kind::Constraint);
            conflict.resolution = Resolution::Aborted;
        }
        Ok(policies)
    }
}

/// Returns the rows that a policy would leave referring to another row than before.
pub fn misplaced(
    db: &Connection,
    [ours, theirs]: [&Snapshot; 2],
    plan: &MergePlan,
    policy: Policy,
) -> Result<Vec<Conflict>> {
    if plan.collisions.is_empty() || plan.resolves_constraints || policy == Policy::Abort {
        return Ok(Vec::new());
    }
    let source = to_snapshot(theirs)?;
    let ours =
        Side { db, keys: plan.rules.foreign_keys(db, &*schema_of(ours)?)?, table: |collision| &collision.our_table };
    let theirs = Side {
        db: &source,
        keys: plan.rules.foreign_keys(&source, &*schema_of(theirs)?)?,
        table: |collision| &collision.their_table,
    };
    let (loser, winner) = if policy == Policy::Ours { (theirs, ours) } else { (ours, theirs) };
    Ok(misplaced_rows(plan, &loser, &winner)?)
}
