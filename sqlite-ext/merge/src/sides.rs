//! Prepares the three versions that a merge or an undo compares, and plans from them.

use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;

use maniac_base::BranchId;
use maniac_sqlite_format::Table;
use maniac_store::{MergeBases, Snapshot};
use rusqlite::Connection;

use crate::bookkeeping::is_bookkeeping;
use crate::conflict::{Conflict, Policy};
use crate::conflict::{OURS, THEIRS};
use crate::constraints;
use crate::constraints::Constraints;
use crate::error::Result;
use crate::identity::relocation::relocated;
use crate::identity::trace::Node;
use crate::matching::{Identities, Matching};
use crate::options::{Options, Renumbers};
use crate::outcome::Merged;
use crate::planner::{MergeOptions, MergePlan, merge_plan};
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::undo::reused_ids::ReusedIds;
use crate::upgrade::{UpgradeOptions, UpgradeOutcome};
use crate::virtual_base::{self, Base};
use crate::virtual_tables::content::{undeclared_index, undeclared_indexes};

/// The changes that a merge brings into the branch.
#[derive(Clone, Copy)]
pub enum Incoming<'s> {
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
    pub fn resolve(self, ours: &Snapshot) -> Result<(MergeBases, Snapshot)> {
        let name = match self {
            Incoming::Branch(name) => name,
            Incoming::Origin => maniac_sync::TRACKING_BRANCH,
            Incoming::Base => unreachable!("merge bases are found by the merge that needs them"),
            Incoming::Revert { before, after } => {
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
    &'m dyn Fn(&Rc<Identities>, &Base, [&Node; 2], Policy) -> Result<(Node, Vec<Conflict>)>;

/// The inputs of a merge.
pub struct Sides<'m> {
    pub source: Incoming<'m>,
    bases: MergeBases,
    pub ours: Snapshot,
    pub theirs: Snapshot,
    pub options: Options,
    /// Present if colliding rows are renumbered.
    constraints: Option<Constraints>,
    /// Present once the three snapshots have been replaced by those in which equal keys mean one row.
    pub matching: Option<Matching>,
    upgrade: UpgradeOutcome,
    /// The ids of an undo's rows that later rows have taken.
    pub reused: ReusedIds,
    /// The plan of an undo under its own policy.
    pub prepared: Option<MergePlan>,
}

impl<'m> Sides<'m> {
    fn new(
        source: Incoming<'m>,
        (bases, theirs): (MergeBases, Snapshot),
        ours: Snapshot,
        options: &Options,
    ) -> Sides<'m> {
        let ((constraints, matching, upgrade, reused, prepared), options) =
            (Default::default(), options.clone());
        Sides {
            source,
            bases,
            ours,
            theirs,
            options,
            constraints,
            matching,
            upgrade,
            reused,
            prepared,
        }
    }

    /// Returns the inputs of a merge or a pull. `db` has the content of `ours`.
    pub fn of_merge(
        db: &Connection,
        source: Incoming<'m>,
        ours: &Snapshot,
        options: &Options,
        merge: MergeBasesWith<'_>,
    ) -> Result<Sides<'m>> {
        let mut sides = Sides::new(source, source.resolve(ours)?, ours.clone(), options);
        sides.read_constraints(db)?;
        sides.match_rows(merge).map(|()| sides)
    }

    /// Returns the inputs of an undo with its plan. Its rows get new ids if a rule asks for that.
    pub fn of_undo(source: Incoming<'m>, ours: &Snapshot, options: &Options) -> Result<Sides<'m>> {
        let mut sides = Sides::new(source, source.resolve(ours)?, ours.clone(), options);
        let mut plan = sides.plan(options.policy, &HashSet::new())?;
        if !plan.reused_ids.is_empty() {
            sides.reused = ReusedIds::resolve(
                [&sides.bases.newest, ours],
                &mut sides.theirs,
                &plan,
                &mut sides.options,
            )?;
            plan = sides.plan(options.policy, &HashSet::new())?;
        }
        Ok(Sides {
            prepared: Some(plan),
            ..sides
        })
    }

    /// Returns the inputs for a merge of two merge bases. `db` has the content of the first.
    pub fn of_bases(
        db: &Connection,
        options: &Options,
        identities: &Rc<Identities>,
        base: &Base,
        nodes: [&Node; 2],
    ) -> Result<Sides<'m>> {
        let (matching, [newest, ours, theirs]) =
            Matching::new(identities, base, nodes, OURS, &Default::default())?;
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
        sides.read_constraints(db)?;
        let mut renumbered = sides.constraints.take().unwrap_or_default().renumbered;
        renumbered.extend(identities.tables.iter().cloned());
        sides.constraints = Some(Constraints {
            renumbered,
            ..constraints::read(db, &sides.ours, &identities.rules)?
        });
        Ok(sides)
    }

    /// Reduces the bases to one in the schema version of both sides, and gives each row one id.
    fn match_rows(&mut self, merge: MergeBasesWith<'_>) -> Result<()> {
        let (snapshots, is_pull) = (
            [&self.bases.newest, &self.ours, &self.theirs],
            matches!(self.source, Incoming::Origin),
        );
        let identities = Rc::new(Identities::read(
            snapshots,
            self.constraints.as_ref(),
            self.rules(self.options.policy)?,
            is_pull,
        )?);
        let base = virtual_base::build(&self.bases, &|base, nodes, policy| {
            merge(&identities, base, nodes, policy)
        })?;
        let base = base
            .inspect(|_| self.bases.others.clear())
            .unwrap_or_else(|| Base::stored(&self.bases.newest));
        let (stored, policy) = (
            [&base.node.snapshot, &self.ours, &self.theirs],
            self.options.policy,
        );
        let keeper = if self.ours.branch() == BranchId::MAIN && !is_pull {
            OURS
        } else {
            THEIRS
        };
        let upgrade = UpgradeOptions {
            policy,
            rules: &identities.rules,
            renames: &self.options.renames,
            is_pull,
            keeper,
        };
        self.upgrade = match is_pull && !self.options.merges_schemas {
            true => UpgradeOutcome::of_pull(stored, upgrade)?,
            false => UpgradeOutcome::of_branches(stored, upgrade)?,
        };
        let nodes = [&self.ours, &self.theirs].map(Node::stored);
        let (mut matching, aligned) = Matching::new(
            &identities,
            &base,
            nodes.each_ref(),
            keeper,
            &self.upgrade.lookup_ids,
        )?;
        [self.bases.newest, self.ours, self.theirs] = aligned;
        if let Some(upgraded) = &self.upgrade.base {
            // That base has the new names already.
            self.options.renames.clear();
            self.bases.newest = relocated(upgraded, &matching.alignment.base, &identities.rules)?;
        }
        let has_origin = self
            .ours
            .store()
            .refs()
            .branch(maniac_sync::TRACKING_BRANCH)
            .is_ok();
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
        let (rules, is_pull) = (
            self.rules(self.options.policy)?,
            matches!(self.source, Incoming::Origin),
        );
        let is_renumbered = |table: &&Arc<Table>| match self.options.renumbers {
            _ if rules.is_local(&table.name) || is_bookkeeping(table) => false,
            // Nothing refers to a row without a key, and two devices may well record equal events.
            Renumbers::Declared => rules.renumbers(&table.name) || is_pull && table.key.is_empty(),
            Renumbers::All => true,
            Renumbers::Nothing => false,
        };
        let schema = schema_of(&self.ours)?;
        let tables = HashSet::from_iter(
            schema
                .tables
                .iter()
                .filter(is_renumbered)
                .map(|table| table.name.to_ascii_lowercase()),
        );
        if !tables.is_empty() {
            self.constraints = Some(Constraints {
                renumbered: tables,
                ..constraints::read(db, &self.ours, &rules)?
            });
        }
        Ok(())
    }

    /// Returns the result of a merge that has changed nothing yet.
    pub fn summary(&self) -> Merged {
        let ancestor = self
            .upgrade
            .upgraded_from
            .unwrap_or(self.bases.newest.version());
        Merged {
            ancestor,
            source: self.theirs.version(),
            ..Merged::default()
        }
    }

    /// Returns the rules that the merge follows.
    fn rules(&self, policy: Policy) -> Result<Rules> {
        let declared = match self.options.scope {
            Some(_) => Rules::known(&self.ours)?.without_local(),
            None => Rules::merged(&self.bases.newest, &self.ours, &self.theirs, policy)?,
        };
        declared.with(&self.options.rules, [&self.ours, &self.theirs])
    }

    pub fn plan(&self, policy: Policy, theirs_first: &HashSet<String>) -> Result<MergePlan> {
        let options = MergeOptions {
            policy,
            renames: &self.options.renames,
            theirs_first,
            has_their_order: matches!(self.source, Incoming::Origin),
            renumber: self.constraints.as_ref(),
            rules: &self.rules(policy)?,
            may_repeat: self.options.may_repeat,
            is_upgraded: self.upgrade.base.is_some(),
            scope: self.options.scope.as_ref(),
        };
        let plan_from = |bases: &MergeBases| merge_plan(bases, &self.ours, &self.theirs, options);
        let mut plan = match &self.matching {
            Some(matching) => {
                matching.plan(&self.bases, [&self.ours, &self.theirs], policy, &plan_from)?
            }
            None => plan_from(&self.bases)?,
        };
        self.reused.add_to(&mut plan);
        if self
            .matching
            .iter()
            .flat_map(|matching| &matching.alignment.sides)
            .any(|ids| !ids.is_empty())
        {
            let indexes = undeclared_indexes(&*schema_of(&self.ours)?, &plan.rules);
            let mut conflicts =
                Vec::from_iter(indexes.iter().map(|index| undeclared_index(index, policy)));
            conflicts.retain(|conflict| {
                plan.schema_conflicts
                    .iter()
                    .all(|known| known.key != conflict.key)
            });
            plan.schema_conflicts.extend(conflicts);
        }
        plan.conflicts
            .extend(self.upgrade.conflicts.iter().cloned());
        plan.source_changed |= self.upgrade.base.is_some();
        Ok(plan)
    }
}
