//! Gives the planner three versions in which equal keys mean the same row.
//!
//! The planner compares snapshots, and knows nothing of the history between them. Where that
//! history matters, it gets drafts instead: see `identity` and `virtual_base`.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use maniac_changeset::Op;
use maniac_sql::Name;
use maniac_store::{MergeBases, Snapshot};

use crate::conflict::{Conflict, Kind, Policy};
use crate::constraints::Constraints;
use crate::error::{MergeError, Result};
use crate::identity::alignment::{Aligner, Alignment};
use crate::identity::history::{branches_reset_to, is_origin, merged_versions, restored_versions};
use crate::identity::ids::{NewIds, tables_with_ids};
use crate::identity::ledger::{self, Ledger};
use crate::identity::relocation::relocated;
use crate::identity::returns::unpushed_sources;
use crate::identity::same_rows::Uniter;
use crate::identity::trace::{Node, Tracer};
use crate::identity::{pruned, reuse};
use crate::names::Names;
use crate::planner::{MergePlan, Renumbered, SameRows};
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::three_way::{Pair, Side, ThreeWay};
use crate::virtual_base::MergeBase;
use crate::virtual_base::disputes::Disputes;

/// What a merge shares with the merges of its bases.
pub(crate) struct Identities {
    ledger: Ledger,
    /// The rules of the merge, which a base or one side may lack.
    pub rules: Rules,
    /// The names of the tables whose ids may have changed, or may change now.
    pub tables: BTreeSet<Name>,
    /// True if an earlier merge or undo has changed ids.
    has_changed_ids: bool,
    names: Names,
    is_pull: bool,
}

impl Identities {
    /// Finds the tables whose ids need aligning. `constraints` is `None` if no table is renumbered.
    pub(crate) fn read(
        ThreeWay { base, ours, theirs }: ThreeWay<&Snapshot>,
        constraints: Option<&Constraints>,
        rules: Rules,
        names: Names,
        is_pull: bool,
    ) -> Result<Identities> {
        // A reset may have removed records of the base from a side, so read the base's too.
        let ledger = Ledger::open(&[base, ours, theirs])?;
        let mut tables = BTreeSet::new();
        let mut has_changed_ids = false;
        for snapshot in [base, ours, theirs] {
            for table in tables_with_ids(&*schema_of(snapshot)?) {
                let has_changed = if is_pull {
                    // A reset on any clone may have given a renumbered row its earlier id again.
                    ledger.has_moves_of_any_clone(&table.name)?
                } else {
                    ledger.has_moves(ours.store(), &table.name)?
                };
                has_changed_ids |= has_changed && !is_pull;
                if has_changed
                    || constraints.is_some_and(|constraints| constraints.assigns_ids(table))
                {
                    tables.insert(table.name.clone());
                }
            }
        }
        Ok(Identities {
            ledger,
            rules,
            tables,
            has_changed_ids,
            names,
            is_pull,
        })
    }

    /// Returns the rules with the names that a version has.
    pub(crate) fn rules_in(&self, snapshot: &Snapshot) -> Result<Rules> {
        Ok(self.rules.named_as_in(&*schema_of(snapshot)?, &self.names))
    }

    /// Returns a draft in which rows have moved, with the references that the rules declare.
    fn relocated(&self, snapshot: &Snapshot, ids: &NewIds) -> Result<Snapshot> {
        relocated(snapshot, ids, &self.rules_in(snapshot)?)
    }
}

/// The versions of a merge as they are stored, and how their rows must move.
pub(crate) struct Matching {
    pub identities: Rc<Identities>,
    base: MergeBase,
    pub sides: Pair<Node>,
    pub alignment: Alignment,
    pub same_rows: SameRows,
    disputes: Option<Disputes>,
}

impl Matching {
    /// Aligns the ids of a merge, and also returns the three versions after the moves.
    /// `lookup_ids` are further moves of the mover's rows, which an upgrade of the schema needs.
    pub(crate) fn new(
        identities: &Rc<Identities>,
        base: &MergeBase,
        sides: Pair<&Node>,
        keeper: Side,
        lookup_ids: &NewIds,
    ) -> Result<(Matching, ThreeWay<Snapshot>)> {
        let mover = keeper.other();
        let aligner = Aligner {
            ledger: &identities.ledger,
            base: &base.node,
            sides,
            keeper,
        };
        let mut alignment = aligner.run(&identities.tables)?;
        for row in lookup_ids.rows() {
            alignment.sides[mover].insert(&row.table, row.old, row.new);
        }

        let mut aligned_base = identities.relocated(&base.node.snapshot, &alignment.base)?;
        let mut disputes = None;
        if let Some(rival) = &base.rival {
            // The rival must have the same ids as the base. `with_displaced` gives unused ids to
            // those of its further rows that are in the way.
            let ids = alignment.base.clone().with_displaced(&rival.snapshot)?;
            disputes =
                Disputes::between(&aligned_base, &identities.relocated(&rival.snapshot, &ids)?)?;
        }

        // A reset to another branch removes records of changed ids that other branches still need.
        // Without the base's records, the merge keeps those of both sides.
        if ledger::exists(&aligned_base)? && may_have_lost_records(&base.node, sides)? {
            aligned_base =
                ledger::without_records(&aligned_base, sides.map(|side| &side.snapshot))?;
        }

        // Give one id to the rows that both sides have inserted and that are the same row.
        let mut uniter = Uniter {
            base: &aligned_base,
            keeper: &sides[keeper].snapshot,
            mover: identities.relocated(&sides[mover].snapshot, &alignment.sides[mover])?,
            moves: alignment.sides[mover].clone(),
            rules: &identities.rules_in(&sides[mover].snapshot)?,
            renumbered: &identities.tables,
            same_rows: SameRows::default(),
            restored: Vec::new(),
        };
        if !identities.tables.is_empty()
            && may_both_have_restored(&base.node, sides[keeper], sides[mover])?
        {
            uniter.unite_restored(&identities.ledger, &sides[mover].snapshot)?;
        }
        // A pull needs no such step: its policy chooses one of two identical rows, and the other's
        // children follow.
        if !identities.is_pull {
            uniter.unite_identified()?;
        }
        alignment.sides[mover] = uniter.moves;
        alignment.restored[keeper] = uniter.restored;
        let mut aligned = sides.map(|side| side.snapshot.clone());
        aligned[mover] = uniter.mover;

        let matching = Matching {
            identities: identities.clone(),
            base: base.clone(),
            sides: sides.map(Node::clone),
            alignment,
            same_rows: uniter.same_rows,
            disputes,
        };
        Ok((matching, aligned.with_base(aligned_base)))
    }

    /// Moves further rows of their side, which `theirs` shows after the earlier moves.
    pub(crate) fn renumber_theirs(
        &mut self,
        theirs: &Snapshot,
        rows: &[Renumbered],
    ) -> Result<Snapshot> {
        let moves = NewIds::default().with(rows);
        self.alignment.sides.theirs = self.alignment.sides.theirs.then(&moves);
        self.identities
            .relocated(theirs, &moves)
            .map_err(|error| match error {
                // A draft lacks the functions and collations that the application's connection
                // has. In the other direction our rows move on that connection, so advise that.
                MergeError::Host(error) if error.kind == maniac_base::Kind::Input => {
                    MergeError::Host(error.context(
                        "merge this branch into the source first, and then merge back".to_owned(),
                    ))
                }
                other => other,
            })
    }

    /// Returns the base to plan from, and the conflicts about the rows on which its parts disagree.
    pub(crate) fn settled_base(
        &self,
        bases: &MergeBases,
        sides: Pair<&Snapshot>,
        policy: Policy,
    ) -> Result<(Snapshot, Vec<Conflict>)> {
        match &self.disputes {
            Some(disputes) => disputes.settle(&bases.newest, &self.base.collisions, sides, policy),
            None => Ok((bases.newest.clone(), Vec::new())),
        }
    }

    /// Plans the merge with `plan_from`, and adds the conflicts that only the history shows.
    pub(crate) fn plan(
        &self,
        bases: &MergeBases,
        sides: Pair<&Snapshot>,
        policy: Policy,
        plan_from: &dyn Fn(&MergeBases) -> Result<MergePlan>,
    ) -> Result<MergePlan> {
        let (newest, mut conflicts) = self.settled_base(bases, sides, policy)?;
        let mut bases = MergeBases {
            newest,
            ..bases.clone()
        };
        // Other bases remain only if they could not be merged into a virtual one.
        if !bases.others.is_empty() && self.identities.has_changed_ids {
            let reason = "the merge bases cannot be merged, so renumbered rows may be confused (either policy merges \
                          from the newest base; check the result with maniac_diff)";
            conflicts.push(Conflict::of_object("database", "main", reason, policy));
        }

        let mut plan = plan_from(&bases)?;
        let mut replaced = BTreeSet::new();
        // A replaced row counts as inserted, so its references may reveal further ones. Plan again
        // until no more appear.
        loop {
            let rows = self.replaced_rows(&plan, &replaced)?;
            if rows.is_subset(&replaced) {
                break;
            }
            // Without its row in the base, a reused id is an insert of the side that has reused it.
            bases.newest = reuse::without(&bases.newest, &rows)?;
            plan = plan_from(&bases)?;
            replaced.extend(rows);
        }

        self.accept_rows_restored_twice(&mut plan)?;
        reuse::explain(&mut plan.conflicts, &replaced);
        pruned::add_conflicts(&self.base.node, &self.sides, sides, policy, &mut plan)?;
        // Only a conflict about a row has the kind `Both`.
        let (of_rows, of_tables): (Vec<_>, _) = conflicts
            .into_iter()
            .partition(|conflict| conflict.kind == Kind::Both);
        plan.conflicts.extend(of_rows);
        plan.schema_conflicts.extend(of_tables);
        Ok(plan)
    }

    /// Removes the conflicts of equal new rows that the history shows to be one restored row.
    fn accept_rows_restored_twice(&self, plan: &mut MergePlan) -> Result<()> {
        let row_of = |conflict: &Conflict| {
            if !conflict.is_equal_change || conflict.op != Some(Op::Insert) {
                return None;
            }
            Some((conflict.table.clone(), conflict.id()?))
        };
        let mut equal_rows = BTreeMap::<_, Vec<_>>::new();
        for (table, id) in plan.conflicts.iter().filter_map(row_of) {
            equal_rows.entry(table).or_default().push(Some(id));
        }
        let Pair { ours, theirs } = &self.sides;
        if equal_rows.is_empty() || !may_both_have_restored(&self.base.node, theirs, ours)? {
            return Ok(());
        }

        let mut restored = BTreeSet::new();
        for (table, ids) in &equal_rows {
            let tracer = Tracer::new(&self.identities.ledger, table);
            let their_ids = tracer.correspond(&ours.snapshot, &theirs.snapshot, ids)?;
            for (our_id, their_id) in ids.iter().zip(their_ids.unwrap_or_default()) {
                if *our_id == their_id {
                    restored.extend(their_id.map(|id| (table.clone(), id)));
                }
            }
        }
        plan.conflicts
            .retain(|conflict| row_of(conflict).is_none_or(|row| !restored.contains(&row)));
        Ok(())
    }

    /// Returns the rows that one side has replaced and the other one uses, unless ids may change.
    fn replaced_rows(
        &self,
        plan: &MergePlan,
        replaced_so_far: &BTreeSet<(String, i64)>,
    ) -> Result<BTreeSet<(String, i64)>> {
        let Identities {
            ledger,
            rules,
            tables,
            ..
        } = &*self.identities;
        let mut rows = BTreeSet::new();
        for (side, mut updates) in self.sides.iter().zip(plan.shared_updates.clone()) {
            reuse::add_children(
                [&self.base.node.snapshot, &side.snapshot],
                rules,
                replaced_so_far,
                &mut updates,
            )?;
            for (table, ids) in &updates {
                // The alignment has already separated the rows of such a table.
                if tables.contains(&Name::from(table)) {
                    continue;
                }
                let replaced = reuse::replaced(
                    ledger,
                    [&self.base.node, side],
                    table,
                    &Vec::from_iter(ids.iter().copied()),
                )?;
                rows.extend(replaced.into_iter().map(|id| (table.clone(), id)));
            }
        }
        Ok(rows)
    }

    /// Returns the node for the result of a virtual merge, in which the planner has `renumbered`
    /// rows.
    pub(crate) fn into_node(self, snapshot: Snapshot, renumbered: &[Renumbered]) -> Node {
        let Pair { ours, theirs } = self.sides;
        let Pair {
            ours: our_ids,
            theirs: their_ids,
        } = self.alignment.sides;
        Node {
            snapshot,
            sides: Rc::new([(ours, our_ids.with(renumbered)), (theirs, their_ids)]),
        }
    }
}

/// Returns true if a side has been reset to another branch, and may lack records of the base.
fn may_have_lost_records(base: &Node, sides: Pair<&Node>) -> Result<bool> {
    for side in sides {
        if !ledger::exists(&side.snapshot)? {
            return Ok(true);
        }
        for part in base.stored_parts() {
            if !branches_reset_to(part, &side.snapshot)?.is_empty() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns false if the history shows that one side has got no deleted row back since the base.
/// That spares most merges the search for the earlier lives of their new rows.
fn may_both_have_restored(base: &Node, keeper: &Node, mover: &Node) -> Result<bool> {
    // A virtual side is no version of the history, so nothing can be traced to it.
    if !keeper.sides.is_empty() || !mover.sides.is_empty() {
        return Ok(false);
    }
    // In a pull, only the clone's own unpushed commits can have restored rows.
    if is_origin(&keeper.snapshot, keeper.snapshot.branch()) {
        return Ok(!unpushed_sources(&mover.snapshot, &keeper.snapshot)?.is_empty());
    }
    for side in [&mover.snapshot, &keeper.snapshot] {
        if !may_have_restored(base, side)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns true if `side` has merged or restored a version from which a row can have returned.
fn may_have_restored(base: &Node, side: &Snapshot) -> Result<bool> {
    for part in base.stored_parts() {
        if !merged_versions(part, side)?.is_empty() || !restored_versions(part, side)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}
