//! Gives the planner three versions in which equal keys mean the same row.
//!
//! The planner compares snapshots, and knows nothing of the history between them. Where that history
//! matters, it gets drafts instead: see `identity` and `virtual_base`.

use std::collections::BTreeSet;
use std::rc::Rc;

use maniac_store::{MergeBases, Snapshot};

use crate::conflict::{Conflict, Kind, Policy};
use crate::conflict::{OURS, THEIRS};
use crate::constraints::Constraints;
use crate::error::Result;
use crate::identity::alignment::{Aligner, Alignment};
use crate::identity::ids::{NewIds, tables_with_ids};
use crate::identity::ledger::Ledger;
use crate::identity::relocation::relocated;
use crate::identity::trace::Node;
use crate::identity::{pruned, reuse};
use crate::planner::{MergePlan, Renumbered};
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::virtual_base::Base;
use crate::virtual_base::disputes::Disputes;

/// What a merge shares with the merges of its bases.
pub struct Identities {
    ledger: Ledger,
    /// The rules of the merge, which a base or one side may lack.
    pub rules: Rules,
    /// The lower-case names of the tables whose ids may have changed, or may change now.
    pub tables: BTreeSet<String>,
    /// True if an earlier merge has changed ids.
    has_changed_ids: bool,
}

impl Identities {
    /// A pull needs no earlier merges, because they leave pushed ids as they are.
    pub fn read(
        [base, ours, theirs]: [&Snapshot; 3],
        constraints: Option<&Constraints>,
        rules: Rules,
        is_pull: bool,
    ) -> Result<Identities> {
        let (ledger, mut tables, mut has_changed_ids) =
            (Ledger::open(&[ours, theirs])?, BTreeSet::new(), false);
        for table in [schema_of(base)?, schema_of(ours)?, schema_of(theirs)?]
            .iter()
            .flat_map(|schema| tables_with_ids(schema))
        {
            let has_changed = !is_pull && ledger.has_merges(ours.store(), &table.name)?;
            has_changed_ids |= has_changed;
            if has_changed || constraints.is_some_and(|constraints| constraints.assigns_ids(table))
            {
                tables.insert(table.name.to_ascii_lowercase());
            }
        }
        Ok(Identities {
            ledger,
            rules,
            tables,
            has_changed_ids,
        })
    }
}

/// The versions of a merge as they are stored, and how their rows must move.
pub struct Matching {
    identities: Rc<Identities>,
    base: Base,
    pub sides: [Node; 2],
    pub alignment: Alignment,
    disputes: Option<Disputes>,
}

impl Matching {
    /// Also returns the base, our side and their side after the moves. No row of `keeper` moves.
    pub fn new(
        identities: &Rc<Identities>,
        base: &Base,
        sides: [&Node; 2],
        keeper: usize,
        lookup_ids: &NewIds,
    ) -> Result<(Matching, [Snapshot; 3])> {
        let mut alignment = Aligner {
            ledger: &identities.ledger,
            base: &base.node,
            sides,
            keeper,
        }
        .run(&identities.tables)?;
        lookup_ids
            .rows()
            .for_each(|row| alignment.sides[1 - keeper].insert(&row.table, row.old, row.new));
        let [ours, theirs] = [OURS, THEIRS].map(|side| {
            relocated(
                &sides[side].snapshot,
                &alignment.sides[side],
                &identities.rules,
            )
        });
        let (aligned, mut disputes) = (
            relocated(&base.node.snapshot, &alignment.base, &identities.rules)?,
            None,
        );
        if let Some(rival) = &base.rival {
            let ids = alignment.base.clone().with_displaced(&rival.snapshot)?;
            disputes = Disputes::between(
                &aligned,
                &relocated(&rival.snapshot, &ids, &identities.rules)?,
            )?;
        }
        let (identities, base, sides) = (identities.clone(), base.clone(), sides.map(Node::clone));
        Ok((
            Matching {
                identities,
                base,
                sides,
                alignment,
                disputes,
            },
            [aligned, ours?, theirs?],
        ))
    }

    /// Moves further rows of their side, which `theirs` shows after the earlier moves.
    pub fn renumber_theirs(&mut self, theirs: &Snapshot, rows: &[Renumbered]) -> Result<Snapshot> {
        self.alignment.sides[THEIRS] = self.alignment.sides[THEIRS].clone().with(rows);
        relocated(
            theirs,
            &NewIds::default().with(rows),
            &self.identities.rules,
        )
    }

    /// Plans the merge with `plan_from`, and adds the conflicts that only the history shows.
    pub fn plan(
        &self,
        bases: &MergeBases,
        sides: [&Snapshot; 2],
        policy: Policy,
        plan_from: &dyn Fn(&MergeBases) -> Result<MergePlan>,
    ) -> Result<MergePlan> {
        let (mut bases, mut conflicts) = (bases.clone(), Vec::new());
        if let Some(disputes) = &self.disputes {
            (bases.newest, conflicts) =
                disputes.settle(&bases.newest, &self.base.collisions, sides, policy)?;
        }
        if !bases.others.is_empty() && self.identities.has_changed_ids {
            let reason = "the merge bases cannot be merged, so renumbered rows may be confused (either policy merges \
                          from the newest base; check the result with maniac_diff)";
            conflicts.push(Conflict::of_object("database", "main", reason, policy));
        }
        let (mut plan, mut replaced) = (plan_from(&bases)?, BTreeSet::new());
        // A replaced row counts as inserted, so its references may reveal further ones.
        while let found = self.replaced_rows(&plan, &replaced)?
            && !found.is_subset(&replaced)
        {
            bases.newest = reuse::without(&bases.newest, &found)?;
            plan = plan_from(&bases)?;
            replaced.extend(found);
        }
        reuse::explain(&mut plan.conflicts, &replaced);
        pruned::add_conflicts(&self.base.node, &self.sides, sides, &mut plan)?;
        let (of_rows, of_tables): (Vec<_>, _) = conflicts
            .into_iter()
            .partition(|conflict| conflict.kind == Kind::Both);
        plan.conflicts.extend(of_rows);
        plan.schema_conflicts.extend(of_tables);
        Ok(plan)
    }

    /// Returns the rows that one side has replaced and the other one uses, unless ids may change.
    fn replaced_rows(
        &self,
        plan: &MergePlan,
        known: &BTreeSet<(String, i64)>,
    ) -> Result<BTreeSet<(String, i64)>> {
        let (
            Identities {
                ledger,
                rules,
                tables,
                ..
            },
            mut rows,
        ) = (&*self.identities, BTreeSet::new());
        for (side, mut updates) in self.sides.iter().zip(plan.shared_updates.clone()) {
            reuse::add_children(
                [&self.base.node.snapshot, &side.snapshot],
                rules,
                known,
                &mut updates,
            )?;
            for (table, ids) in updates
                .iter()
                .filter(|(table, _)| !tables.contains(&table.to_ascii_lowercase()))
            {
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

    /// Returns the node for the result of a virtual merge, in which the planner has `renumbered` rows.
    pub fn into_node(self, snapshot: Snapshot, renumbered: &[Renumbered]) -> Node {
        let ([ours, theirs], [our_ids, their_ids]) = (self.sides, self.alignment.sides);
        Node {
            snapshot,
            sides: Rc::new([(ours, our_ids.with(renumbered)), (theirs, their_ids)]),
        }
    }
}
