//! Makes the merged rows satisfy the constraints that both sides have, so that a policy always
//! finishes. See docs/design/merges.md#constraints.
//!
//! ```text
//! changes that a constraint rejects ── placement ──┐ united or withdrawn rows
//! keys that both sides inserted ────── collisions ─┤ their references
//! changed keys and references ──────── suspects ───┴─ orphans: actions, or withdrawn deletions
//! ```
//!
//! Every write is a plain INSERT, UPDATE or DELETE of one row, so TEMP triggers see all of them.
//!
//! To *place* a row is to insert it into its table again, with as many of its merged values as the
//! constraints allow. To *detach* a child is to give it the reference that it has on the winning
//! side, or else to reset or delete it.

mod collisions;
mod model;
mod orphans;
mod placement;
mod resolver;
mod row;
mod state;
mod suspects;

use maniac_sqlite_host::Connection;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use self::model::Model;
use self::resolver::Resolver;
use self::state::Rows;
use self::suspects::Suspects;
use super::engine::Rejected;
use crate::conflict::Policy;
use crate::error::Result;
use crate::outcome::Applied;
use crate::planner::MergePlan;
use crate::spool::Spool;
use crate::three_way::Pair;

/// A merge whose changes have been applied, as far as the constraints of their tables allow.
pub(crate) struct Integrity<'m> {
    pub db: &'m Connection,
    pub plan: &'m MergePlan,
    pub sides: Pair<&'m Snapshot>,
    pub policy: Policy,
    /// True if the connection enforces foreign keys.
    pub is_enforced: bool,
}

impl Integrity<'_> {
    /// Resolves the violations that `changes` have caused. `Abort` only lists them.
    pub(crate) fn restore(
        &self,
        changes: &Spool,
        rejected: &Rejected,
        applied: &mut Applied,
    ) -> Result<()> {
        let Integrity {
            db, plan, policy, ..
        } = *self;
        let model = Model::read(db, &plan.tables, &plan.rules)?;
        let merged = Rows::new(db);

        // Look for orphans only among the rows that the merge can have affected.
        let mut suspects = Suspects::default();
        // These tables were dropped or refilled, so the changes do not list all their affected
        // rows.
        for relation in plan
            .overwritten
            .iter()
            .filter_map(|table| model.relation(table))
        {
            suspects.add_table(&model, relation);
        }
        for changes in [changes, &plan.appended] {
            suspects.add_changes(&model, &merged, changes)?;
        }
        // `take_orphans` looks the suspects up, and returns the rows that lack their parent.
        let orphans = suspects.take_orphans(&model, &merged)?;
        if orphans.is_empty()
            && plan.collisions.is_empty()
            && rejected.changes.rows() + rejected.appended.rows() == 0
        {
            return Ok(());
        }

        // There is something to resolve, which needs the rows of both sides.
        let ours = to_snapshot(self.sides.ours)?;
        let theirs = to_snapshot(self.sides.theirs)?;
        // Show our side with the new ids that the merge has given to its rows. The plan renumbers
        // no row of their side.
        let sides = Pair {
            ours: Rows::of_side(&ours, &model, &plan.renumbered)?,
            theirs: Rows::of_side(&theirs, &model, &[])?.without_local_tables(&plan.rules),
        };
        let mut resolver = Resolver::new(&model, plan, Rows::new(db), sides, policy)?;
        if policy == Policy::Abort {
            resolver.list_orphans(&orphans)?;
        } else {
            for orphan in orphans.iter() {
                resolver.suspects.add_orphan(orphan);
            }
            resolver.place_rejected(rejected)?;
            resolver.separate_collisions(&plan.collisions)?;
            resolver.resolve_orphans(self.is_enforced)?;
        }
        Ok(resolver.finish(applied)?)
    }
}
