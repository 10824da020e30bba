//! Plans a merge whose branches have several merge bases, or have lost one.
//!
//! The true ancestor is then a merge of the bases, which is not stored. Each of its rows comes from
//! one of them, so a result on which all bases agree is also its result. Any other table is a
//! conflict. See docs/design/080-merge-bases.md.

use std::collections::BTreeSet;

use maniac_changeset::{ChangesetError, Target};
use maniac_history::HistoryError;
use maniac_store::{MergeBases, Snapshot};

use super::plan::MergePlan;
use super::scan::each;
use crate::conflict::{Conflict, Policy};
use crate::error::MergeError;

/// Plans the merge from the newest base, and adds a conflict wherever another base disagrees.
pub fn plan(
    bases: &MergeBases,
    policy: Policy,
    plan_from: impl Fn(&Snapshot) -> Result<MergePlan, MergeError>,
) -> Result<MergePlan, MergeError> {
    let mut plan = plan_from(&bases.newest)?;
    let ancestor = bases.newest.version();
    let remedy = format!("either policy merges from version {ancestor}; check the result with maniac_diff");
    let mut conflicts = Vec::new();
    for base in &bases.others {
        let version = base.version();
        let other = plan_from(base)?;
        let effects = |plan| effects(plan).map_err(|source| HistoryError::Changeset { version, source });
        let reason = format!("the merge bases {ancestor} and {version} give different results ({remedy})");
        for (kind, name, _) in effects(&plan)?.symmetric_difference(&effects(&other)?) {
            let conflict = Conflict::of_object(kind, name, &reason, policy);
            if !conflicts.iter().any(|known: &Conflict| known.key == conflict.key) {
                conflicts.push(conflict);
            }
        }
    }
    if let Some(version) = bases.pruned.first() {
        let reason = format!("the merge base {version} is no longer stored ({remedy})");
        conflicts.push(Conflict::of_object("database", "main", &reason, policy));
    }
    plan.source_changed |= !bases.is_up_to_date;
    plan.schema_conflicts.extend(conflicts);
    Ok(plan)
}

/// Returns what a plan would do, as the kind and the name of an object with one change to it.
fn effects(plan: &MergePlan) -> Result<BTreeSet<(String, String, Vec<u8>)>, ChangesetError> {
    let mut effects = BTreeSet::new();
    let mut add = |kind: &str, name: &str, change: Vec<u8>| effects.insert((kind.to_owned(), name.to_owned(), change));
    for statement in &plan.statements {
        add(statement.kind, &statement.name, statement.sql.clone().into_bytes());
    }
    for object in &plan.objects {
        add(&object.kind, &object.name, object.sql.clone().into_bytes());
    }
    for (name, number) in plan.numbers.iter().chain(&plan.conflicting_numbers) {
        add("pragma", name, number.to_le_bytes().to_vec());
    }
    let changesets = [
        &plan.renumbering,
        &plan.changes,
        &plan.conflicting,
        &plan.replayed,
        &plan.conflicting_replayed,
        &plan.appended,
        &plan.appended_replayed,
        &plan.by_hidden_rowid,
    ];
    for (role, changeset) in changesets.into_iter().enumerate() {
        each(changeset, &mut |header, change| {
            let records = [change.old, change.new].map(|record| record.map_or(&[][..], |record| record.bytes()));
            add("table", Target::of(&header).table, [&[role as u8, change.op as u8], records[0], records[1]].concat());
        })?;
    }
    Ok(effects)
}
