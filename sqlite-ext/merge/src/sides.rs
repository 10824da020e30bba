//! Prepares the three versions that a merge or an undo compares, and plans from them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::rc::Rc;
use std::sync::Arc;

use maniac_base::BranchId;
use maniac_sql::Name;
use maniac_sqlite_format::Table;
use maniac_sqlite_host::Connection;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::{MergeBases, Snapshot};

use crate::bookkeeping::is_bookkeeping;
use crate::conflict::{Conflict, Policy};
use crate::constraints;
use crate::constraints::Constraints;
use crate::counters::Counters;
use crate::error::Result;
use crate::identity::ids::NewIds;
use crate::identity::pruned;
use crate::identity::relocation::relocated;
use crate::identity::trace::Node;
use crate::matching::{Identities, Matching};
use crate::names::Names;
use crate::options::{Options, Renumbers};
use crate::outcome::Merged;
use crate::planner::{MergeOptions, MergePlan, Renumbered, SameRows, merge_plan, renumbered_rows};
use crate::polymorphic;
use crate::remedy;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::three_way::{Pair, Side, ThreeWay};
use crate::undo::moved_rows;
use crate::undo::repetition::{self, AppliedRange};
use crate::undo::reused_ids::ReusedIds;
use crate::upgrade::{UpgradeOptions, UpgradeOutcome};
use crate::virtual_base::{self, MergeBase};
use crate::virtual_tables::content::{undeclared_index, undeclared_indexes};

/// The changes that a merge brings into the branch.
#[derive(Clone, Copy)]
pub(crate) enum Incoming<'s> {
    /// Those of the branch with this name.
    Branch(&'s str),
    /// Those of the origin. Its column order is kept, so that other clones see only appended
    /// columns.
    Origin,
    /// Those of another merge base, for a virtual one.
    Base,
    /// The inverse of the transaction between two snapshots. No merge is recorded.
    Revert {
        before: &'s Snapshot,
        after: &'s Snapshot,
    },
}

impl Incoming<'_> {
    /// Returns the merge bases and the source's snapshot.
    pub(crate) fn resolve(self, ours: &Snapshot) -> Result<(MergeBases, Snapshot)> {
        let name = match self {
            Incoming::Branch(name) => name,
            Incoming::Origin => maniac_sync::TRACKING_BRANCH,
            Incoming::Base => unreachable!("merge bases are found by the merge that needs them"),
            Incoming::Revert { before, after } => {
                // An undo merges the version before the mistake, with the version after it as the
                // base.
                let bases = MergeBases {
                    newest: after.clone(),
                    others: Vec::new(),
                    pruned: Vec::new(),
                    is_up_to_date: true,
                };
                return Ok((bases, before.clone()));
            }
        };
        let (_, theirs) = ours
            .store()
            .newest_snapshot(ours.store().refs().branch(name)?.id)?;
        Ok((ours.merge_bases(&theirs)?, theirs))
    }
}

/// Merges two nodes into a draft, and also returns their conflicts.
type MergeBasesWith<'m> =
    &'m dyn Fn(&Rc<Identities>, &MergeBase, Pair<&Node>, Policy) -> Result<(Node, Vec<Conflict>)>;

/// The inputs of a merge.
pub(crate) struct Sides<'m> {
    pub source: Incoming<'m>,
    bases: MergeBases,
    pub ours: Snapshot,
    pub theirs: Snapshot,
    pub options: Options,
    /// Present if colliding rows are renumbered.
    constraints: Option<Constraints>,
    /// Present once the three snapshots have been replaced by those in which equal keys mean one
    /// row.
    pub matching: Option<Matching>,
    upgrade: UpgradeOutcome,
    /// The ids of an undo's rows that later rows have taken.
    pub reused: ReusedIds,
    /// The plan of an undo under its own policy.
    pub prepared: Option<MergePlan>,
    /// The ids that an undo's rows have now, where they had others in the restored version.
    pub restored_ids: NewIds,
    /// The rows that an undo would restore, and that are back already.
    returned: Vec<Renumbered>,
    keeper: Side,
}

impl<'m> Sides<'m> {
    fn new(
        source: Incoming<'m>,
        (bases, theirs): (MergeBases, Snapshot),
        ours: Snapshot,
        options: &Options,
    ) -> Sides<'m> {
        Sides {
            source,
            bases,
            ours,
            theirs,
            options: options.clone(),
            constraints: None,
            matching: None,
            upgrade: UpgradeOutcome::default(),
            reused: ReusedIds::default(),
            prepared: None,
            restored_ids: NewIds::default(),
            returned: Vec::new(),
            keeper: Side::Theirs,
        }
    }

    /// Returns the inputs of a merge or a pull. `db` has the content of `ours`.
    /// `merge` merges two bases, if there are several.
    pub(crate) fn of_merge(
        db: &Connection,
        source: Incoming<'m>,
        ours: &Snapshot,
        options: &Options,
        merge: MergeBasesWith<'_>,
    ) -> Result<Sides<'m>> {
        let mut sides = Sides::new(source, source.resolve(ours)?, ours.clone(), options);
        sides.constraints = sides.read_constraints(db, ours)?;
        // The ids of `main` never change, because other systems may hold them.
        if matches!(source, Incoming::Branch(_)) && sides.has_ids_of_main() {
            sides.keeper = Side::Ours;
        }
        sides.match_rows(merge)?;
        Ok(sides)
    }

    /// Returns the inputs of an undo with its plan. Its rows get new ids if a rule asks for that.
    pub(crate) fn of_undo(
        source: Incoming<'m>,
        ours: &Snapshot,
        options: &Options,
    ) -> Result<Sides<'m>> {
        let mut sides = Sides::new(source, source.resolve(ours)?, ours.clone(), options);
        if let Incoming::Revert { before, after } = source {
            let rules = sides.rules(options.policy)?;
            // Rows that were renumbered within the undone versions are restored under their later
            // ids.
            let (theirs, restored_ids) = moved_rows::with_later_ids(before, after, &rules)?;
            sides.theirs = theirs;
            sides.restored_ids = restored_ids;
            let scope = sides.options.scope.get_or_insert_default();
            scope.reassigned_ids = moved_rows::reassigned_ids(after, ours)?;
            if !options.is_forced {
                sides.returned = moved_rows::returned_rows([before, after, ours])?;
            }
        }

        // If later rows have taken ids that the undo needs, resolve that and plan again.
        let theirs_first = HashSet::new();
        let mut plan = sides.plan(options.policy, &theirs_first)?;
        if !plan.reused_ids.is_empty() {
            sides.reused = ReusedIds::resolve(
                [&sides.bases.newest, ours],
                &mut sides.theirs,
                &plan,
                &mut sides.options,
            )?;
            plan = sides.plan(options.policy, &theirs_first)?;
        }
        Ok(Sides {
            prepared: Some(plan),
            ..sides
        })
    }

    /// Returns the inputs for a merge of two merge bases. `db` has the content of the first.
    pub(crate) fn of_bases(
        db: &Connection,
        options: &Options,
        identities: &Rc<Identities>,
        base: &MergeBase,
        nodes: Pair<&Node>,
    ) -> Result<Sides<'m>> {
        // Our side keeps its ids, and no upgrade asks for further moves.
        let (
            matching,
            ThreeWay {
                base: newest,
                ours,
                theirs,
            },
        ) = Matching::new(identities, base, nodes, Side::Ours, &Default::default())?;
        let bases = MergeBases {
            newest,
            others: Vec::new(),
            pruned: Vec::new(),
            is_up_to_date: false,
        };
        let mut sides = Sides {
            matching: Some(matching),
            ..Sides::new(Incoming::Base, (bases, theirs), ours, options)
        };
        // Also renumber the tables whose ids earlier merges have changed, even without a rule.
        let declared = sides.read_constraints(db, &sides.ours)?;
        let mut renumbered = declared.unwrap_or_default().renumbered;
        renumbered.extend(identities.tables.iter().cloned());
        sides.constraints = Some(Constraints {
            renumbered,
            ..constraints::read(db, &sides.ours, &identities.rules)?
        });
        Ok(sides)
    }

    fn snapshots(&self) -> Pair<&Snapshot> {
        Pair {
            ours: &self.ours,
            theirs: &self.theirs,
        }
    }

    fn versions(&self) -> ThreeWay<&Snapshot> {
        self.snapshots().with_base(&self.bases.newest)
    }

    /// Returns true if our side is `main`, or includes a newer version of `main` than theirs. Every
    /// row of `main` that either side has then has its id on our side.
    fn has_ids_of_main(&self) -> bool {
        self.ours.branch() == BranchId::MAIN
            || self.ours.newest_of_main() > self.theirs.newest_of_main()
    }

    /// Reduces the bases to one in the schema version of both sides, and gives each row one id.
    fn match_rows(&mut self, merge: MergeBasesWith<'_>) -> Result<()> {
        let is_pull = matches!(self.source, Incoming::Origin);
        let identities = Rc::new(Identities::read(
            self.versions(),
            self.constraints.as_ref(),
            self.rules(self.options.policy)?,
            self.names()?,
            is_pull,
        )?);

        // Merge several bases into a virtual one, if that is possible.
        let virtual_base = virtual_base::build(&self.bases, &|base, nodes, policy| {
            merge(&identities, base, nodes, policy)
        })?;
        let base = match virtual_base {
            Some(base) => {
                self.bases.others.clear();
                base
            }
            None => MergeBase::stored(&self.bases.newest),
        };

        // If the sides have upgraded their schema, derive a base that has the upgrade too.
        let stored = self.snapshots().with_base(&base.node.snapshot);
        let policy = self.options.policy;
        let keeper = self.keeper;
        let upgrade = UpgradeOptions {
            policy,
            rules: &identities.rules,
            renames: &self.options.renames,
            is_pull,
            keeper,
        };
        self.upgrade = if is_pull && !self.options.merges_schemas {
            UpgradeOutcome::of_pull(stored, upgrade)?
        } else {
            UpgradeOutcome::of_branches(stored, upgrade)?
        };

        // Replace the three versions by drafts in which equal keys mean one row.
        let nodes = self.snapshots().map(Node::stored);
        let (mut matching, aligned) = Matching::new(
            &identities,
            &base,
            nodes.as_ref(),
            keeper,
            &self.upgrade.lookup_ids,
        )?;
        self.bases.newest = aligned.base;
        self.ours = aligned.ours;
        self.theirs = aligned.theirs;
        if let Some(upgraded) = &self.upgrade.base {
            // That base has the new names already.
            self.options.renames.clear();
            self.bases.newest = relocated(upgraded, &matching.alignment.base, &identities.rules)?;
        }
        // Our rows keep their ids, so those of theirs that collide must move before the plan is
        // made.
        if keeper == Side::Ours && self.constraints.is_some() {
            let renumbered = self.renumbered_in_opposite_merge(&matching)?;
            self.theirs = matching.renumber_theirs(&self.theirs, &renumbered)?;
        }
        self.matching = Some(matching);
        Ok(())
    }

    /// Returns their rows that collide with ours, each with a new id. The planner renumbers the
    /// receiving side, so this plans the merge of our side into theirs.
    fn renumbered_in_opposite_merge(&self, matching: &Matching) -> Result<Vec<Renumbered>> {
        let constraints = self.read_constraints(&to_snapshot(&self.theirs)?, &self.theirs)?;
        let options = MergeOptions {
            policy: self.options.policy.reversed(),
            renames: &self.options.renames,
            theirs_first: &HashSet::new(),
            has_their_order: false,
            renumber: constraints.as_ref(),
            same_rows: &matching.same_rows,
            rules: &self.rules(self.options.policy)?,
            may_repeat: self.options.may_repeat,
            is_upgraded: self.upgrade.base.is_some(),
            scope: None,
        };
        let (base, _) =
            matching.settled_base(&self.bases, self.snapshots(), self.options.policy)?;
        let opposite = ThreeWay {
            base: &base,
            ours: &self.theirs,
            theirs: &self.ours,
        };
        renumbered_rows(opposite, options)
    }

    /// Returns the constraints of one side, if the rules or the options renumber any of its tables.
    /// `db` has the content of `side`.
    fn read_constraints(&self, db: &Connection, side: &Snapshot) -> Result<Option<Constraints>> {
        let schema = schema_of(side)?;
        let rules = self
            .rules(self.options.policy)?
            .named_as_in(&schema, &self.names()?);
        let is_pull = matches!(self.source, Incoming::Origin);
        let is_renumbered = |table: &&Arc<Table>| match self.options.renumbers {
            _ if rules.is_local(&table.name) || is_bookkeeping(table) => false,
            // Nothing refers to a row without a key, and two devices may well record equal events,
            // so a pull keeps both rows even without a rule.
            Renumbers::Declared => {
                rules.renumbers(&table.name) || (is_pull && table.key.is_empty())
            }
            Renumbers::All => true,
            Renumbers::Nothing => false,
        };
        let tables = schema.tables.iter().filter(is_renumbered);
        let renumbered = HashSet::from_iter(tables.map(|table| table.name.clone()));
        if renumbered.is_empty() {
            return Ok(None);
        }
        Ok(Some(Constraints {
            renumbered,
            ..constraints::read(db, side, &rules)?
        }))
    }

    /// Returns the names that tables and columns have in the three versions.
    fn names(&self) -> Result<Names> {
        let sides = self.snapshots().try_map(schema_of)?;
        Ok(Names::read(
            &*schema_of(&self.bases.newest)?,
            sides.as_ref().map(Arc::as_ref),
        ))
    }

    /// Returns a refusal for each row whose conflict a policy has resolved although the undo
    /// replaces it by another row. A policy decides column by column, and would mix the two.
    pub(crate) fn mixed_rows(&self, resolved: &[Conflict]) -> Result<Vec<Conflict>> {
        let Incoming::Revert { before, after } = self.source else {
            return Ok(Vec::new());
        };
        // A forced undo matches rows by their ids alone.
        if self.options.is_forced {
            return Ok(Vec::new());
        }
        let mut ids = BTreeMap::<_, BTreeSet<_>>::new();
        for conflict in resolved {
            ids.entry(conflict.table.clone())
                .or_default()
                .extend(conflict.id());
        }
        moved_rows::replaced_rows([before, after], &ids, &self.restored_ids)
    }

    /// Returns the changes that an undo takes back, or that a merge brings into a followed file.
    pub(crate) fn applied_ranges(&self) -> Result<Vec<AppliedRange>> {
        let Some(scope) = &self.options.scope else {
            return Ok(Vec::new());
        };
        if let Incoming::Revert { before, after } = self.source {
            return Ok(vec![AppliedRange::new(before, after, scope)?]);
        }
        let base = &self.bases.newest;
        let mut ranges = AppliedRange::undone_on_branch(base, &self.theirs)?;
        ranges.push(AppliedRange::new(base, &self.theirs, scope)?);
        Ok(ranges)
    }

    /// Returns true if a second run of an undo's plan would not conflict with the first.
    pub(crate) fn is_repeatable(&self, plan: &MergePlan) -> bool {
        plan.increments.rows() > 0 || plan.appended.rows() > 0 || !self.reused.new_ids.is_empty()
    }

    /// Returns a refusal if an undo would make changes that an earlier run has made.
    fn repetition(&self, plan: &MergePlan) -> Result<Option<Conflict>> {
        let Some(scope) = &self.options.scope else {
            return Ok(None);
        };
        if scope.is_forced || !self.is_repeatable(plan) {
            return Ok(None);
        }
        if let Incoming::Revert { before, after } = self.source
            && !scope.is_of_file
            && let Some(refusal) = repetition::refusal_for_branch(
                [before, after, &self.ours],
                plan,
                &self.reused.new_ids,
            )?
        {
            return Ok(Some(refusal));
        }
        // A branch of a followed file either has the file's undos, or meets them when it is merged.
        repetition::refusal_for_file(self.ours.store(), &self.applied_ranges()?)
    }

    /// Adds to the resolved conflicts of an undo the counters that those may leave stale. The plan
    /// of a merge has its own.
    pub(crate) fn add_stale_counters(&self, resolved: &mut Vec<Conflict>) -> Result<()> {
        if let Some(scope) = &self.options.scope {
            let counters = Counters::of(&*schema_of(&self.ours)?);
            resolved.extend(counters.stale_after_undo(resolved, scope.table.as_ref()));
        }
        Ok(())
    }

    /// Says which branch to migrate first, in the conflicts that come from different schemas.
    pub(crate) fn add_remedies(&self, conflicts: &mut [Conflict]) -> Result<()> {
        match self.source {
            Incoming::Branch(source) => remedy::add(self.versions(), source, conflicts),
            Incoming::Origin | Incoming::Base | Incoming::Revert { .. } => Ok(()),
        }
    }

    /// Returns the result of a merge that has changed nothing yet.
    pub(crate) fn summary(&self) -> Merged {
        let ancestor = self
            .upgrade
            .upgraded_from
            .unwrap_or(self.bases.newest.version());
        Merged {
            ancestor,
            source: self.theirs.version(),
            is_undo: self.options.scope.is_some(),
            ..Merged::default()
        }
    }

    /// Returns the rules that the merge follows.
    fn rules(&self, policy: Policy) -> Result<Rules> {
        // An undo follows the current rules, and is not stopped by an unknown one.
        let declared = match self.options.scope {
            Some(_) => Rules::known(&self.ours)?.without_local(),
            None => Rules::merged(&self.bases.newest, &self.ours, &self.theirs, policy)?,
        };
        declared.with(&self.options.rules, self.snapshots())
    }

    /// Plans the merge under a policy. See [`MergeOptions::theirs_first`].
    pub(crate) fn plan(&self, policy: Policy, theirs_first: &HashSet<Name>) -> Result<MergePlan> {
        let no_rows = SameRows::default();
        let options = MergeOptions {
            policy,
            renames: &self.options.renames,
            theirs_first,
            has_their_order: matches!(self.source, Incoming::Origin),
            renumber: self.constraints.as_ref(),
            same_rows: self
                .matching
                .as_ref()
                .map_or(&no_rows, |matching| &matching.same_rows),
            rules: &self.rules(policy)?,
            may_repeat: self.options.may_repeat,
            is_upgraded: self.upgrade.base.is_some(),
            scope: self.options.scope.as_ref(),
        };
        let plan_from = |bases: &MergeBases| merge_plan(bases, &self.ours, &self.theirs, options);
        let mut plan = match &self.matching {
            Some(matching) => matching.plan(&self.bases, self.snapshots(), policy, &plan_from)?,
            None => plan_from(&self.bases)?,
        };
        self.add_conflicts_of_undo(policy, &mut plan)?;
        self.withhold_renumbering(policy, &mut plan)?;
        match self.source {
            Incoming::Revert { before, after } => {
                // Refuse to mix a later write with another row that the undo brings back under its
                // id.
                let updated = &plan.shared_updates.theirs;
                let replaced =
                    moved_rows::replaced_rows([before, after], updated, &self.restored_ids)?;
                plan.refusals.extend(replaced);
                moved_rows::prevent_duplicates(&self.returned, &mut plan)?;
            }
            // No application uses a virtual base, so its rows need not fit its schema changes.
            Incoming::Base => plan.has_rows_of = Pair::default(),
            Incoming::Branch(_) | Incoming::Origin => {}
        }

        self.refuse_renumbering_of_keeper(&mut plan);
        self.add_undeclared_indexes(policy, &mut plan)?;

        plan.conflicts
            .extend(self.upgrade.conflicts.iter().cloned());
        // An upgraded base already has their migration, but the merge must still be recorded.
        plan.source_changed |= self.upgrade.base.is_some();
        Ok(plan)
    }

    /// Adds what an undo does about taken ids, and its refusals that only the history shows.
    fn add_conflicts_of_undo(&self, policy: Policy, plan: &mut MergePlan) -> Result<()> {
        self.reused.add_to(plan);
        let repetition = self.repetition(plan)?;
        plan.refusals.extend(repetition);
        if self.options.scope.is_some() {
            let undone = match self.source {
                Incoming::Revert { before, .. } => Some(before),
                _ => None,
            };
            pruned::add_conflicts_of_undo(self.versions(), undone, policy, plan)?;
        }
        Ok(())
    }

    /// Withholds the advice to renumber ids that a column may hold beside those of other tables.
    fn withhold_renumbering(&self, policy: Policy, plan: &mut MergePlan) -> Result<()> {
        let mover = if self.keeper == Side::Theirs && self.matching.is_some() {
            &self.ours
        } else {
            &self.theirs
        };
        let withheld = polymorphic::withhold_renumbering(plan, &self.bases.newest, mover)?;
        let checks_references = self
            .options
            .scope
            .as_ref()
            .is_some_and(|scope| !scope.ignores_foreign_keys);
        if checks_references && policy == Policy::Ours {
            // This policy would omit the restored row, and give its references to the later one, so
            // it is refused.
            plan.refusals.extend(withheld);
        }
        Ok(())
    }

    /// Refuses the merge if the planner has renumbered our rows, although our side keeps its ids.
    fn refuse_renumbering_of_keeper(&self, plan: &mut MergePlan) {
        if self.keeper == Side::Ours
            && let Some(Renumbered { table, old, .. }) = plan.renumbered.first()
        {
            let reason = format!(
                "row {old} of this branch would get another id (merge this branch into the source first)"
            );
            plan.refusals
                .push(Conflict::broken("table", table, &reason));
        }
    }

    /// Adds a conflict for each index without triggers or a rule, if rows have moved. Such an index
    /// cannot follow them.
    fn add_undeclared_indexes(&self, policy: Policy, plan: &mut MergePlan) -> Result<()> {
        if let Some(matching) = &self.matching
            && matching.alignment.sides.iter().any(|ids| !ids.is_empty())
        {
            let indexes = undeclared_indexes(&*schema_of(&self.ours)?, &plan.rules);
            let mut conflicts =
                Vec::from_iter(indexes.iter().map(|index| undeclared_index(index, policy)));
            conflicts.retain(|conflict| {
                plan.schema_conflicts
                    .iter()
                    .all(|listed| listed.key != conflict.key)
            });
            plan.schema_conflicts.extend(conflicts);
        }
        Ok(())
    }
}
