//! Leaves the rows of local tables out of a merge, and checks the rules against the merged tables.

use std::collections::HashSet;

use maniac_changeset::Target;
use maniac_sql::Name;
use maniac_store::Snapshot;

use crate::conflict::{Conflict, Policy};
use crate::error::Result;
use crate::planner::diff::scan;
use crate::planner::matching::lineages::Lineage;
use crate::planner::plan::MergePlan;
use crate::planner::schema::tables::{Decision, RowsFrom};
use crate::rules::{Rules, bad_rule};
use crate::schema_cache::schema_of;
use crate::spool::Spool;
use crate::three_way::{Pair, ThreeWay};

/// The local tables of a merge.
#[derive(Default)]
pub(crate) struct LocalTables {
    names: HashSet<Name>,
    /// Those in which we have rows. They count as changed, so that no decision discards the rows.
    pub filled: HashSet<Name>,
}

impl LocalTables {
    /// Removes the source branch's changes to tables that are marked `local`. If a table is no
    /// longer local, both sides' rows count as new, because the base's rows were never common to
    /// them.
    pub(crate) fn separate(
        rules: &Rules,
        lineages: &[Lineage],
        ThreeWay { base, ours, theirs }: ThreeWay<&Snapshot>,
        Pair {
            ours: our_changes,
            theirs: their_changes,
        }: Pair<&mut Spool>,
    ) -> Result<LocalTables> {
        // Unlike `Rules::read`, this skips unknown rules, which a later version may have removed.
        let earlier = Rules::known(base)?;
        let mut local = LocalTables::default();
        let mut published = HashSet::new();
        for lineage in lineages {
            let names = || lineage.tables().map(|table| table.name.clone());
            let was_local = earlier.is_local(lineage.name());
            // A local table that they have dropped has lost its rule too, but our rows are still
            // local.
            if names().any(|name| rules.is_local(&name)) || (was_local && lineage.theirs.is_none())
            {
                local.names.extend(names());
                // The count stops at 1, because it only matters whether the table has any row.
                if let Some(here) = &lineage.ours
                    && scan::count_rows(ours, &here.table, 1)? > 0
                {
                    local.filled.insert(here.table.name.clone());
                }
            } else if was_local {
                published.extend(names());
            }
        }
        remove(their_changes, &local.names)?;
        if published.is_empty() {
            return Ok(local);
        }

        // Replace the changes of each table that is no longer local by inserts of all its rows.
        for (snapshot, changes) in [(ours, our_changes), (theirs, their_changes)] {
            remove(changes, &published)?;
            for table in &schema_of(snapshot)?.tables {
                if published.contains(&table.name) {
                    scan::append_all_rows(snapshot, table, changes)?;
                }
            }
        }
        Ok(local)
    }

    /// Ensures that no local table is refilled with their rows.
    pub(crate) fn protect(
        &self,
        lineages: &[Lineage],
        decisions: &mut [Decision],
        plan: &mut MergePlan,
    ) {
        for (lineage, decision) in lineages.iter().zip(decisions) {
            let Some(name) = lineage
                .current_name()
                .filter(|name| self.names.contains(name))
            else {
                continue;
            };
            // `is_whole` means that the table would get all their rows. `Changes` gives it only
            // their changes, which `separate` has removed.
            if decision.rows == RowsFrom::TheirsAndOurs && self.filled.contains(name) {
                let reason = "its local rows do not fit the other branch's definition (change or delete them first)";
                plan.refusals
                    .push(Conflict::broken("table", &name.folded(), reason));
            } else if decision.rows.is_whole() {
                decision.rows = RowsFrom::Changes;
            }
        }
    }
}

/// Removes the changes of the tables with these names.
fn remove(changes: &mut Spool, tables: &HashSet<Name>) -> Result<()> {
    if !changes.tables().is_disjoint(tables) {
        *changes = changes.rewritten(&mut |kept, header, change| {
            if !tables.contains(&Name::from(Target::of(&header).table)) {
                kept.push(&header, &change);
            }
        })?;
    }
    Ok(())
}

/// Fails if one of our rules does not fit the merged tables. A rule that only they have is a
/// conflict instead, because it cannot be removed here before the merge.
pub(crate) fn check_rules(plan: &mut MergePlan, ours: &Snapshot, policy: Policy) -> Result<()> {
    // The merge fails anyway, and its tables are not final.
    if plan.schema_conflicts.iter().any(Conflict::is_unresolved) {
        return Ok(());
    }
    for ((table, column, rule), reason) in plan.rules.mismatches(&plan.tables) {
        let [table, column] = [table, column].map(Name::folded);
        if Rules::read(ours)?.has(&table, &column, rule) {
            return Err(bad_rule(&table, &column, reason));
        }
        let name = [table, column].join(".");
        plan.schema_conflicts.push(Conflict::of_object(
            "merge rule",
            name.trim_end_matches('.'),
            &reason,
            policy,
        ));
    }
    Ok(())
}
