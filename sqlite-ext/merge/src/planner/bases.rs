//! Plans a merge whose branches have lost a merge base, or have several that cannot be merged.
//!
//! The true ancestor is then a merge of the bases, which is not stored. Each of its rows comes from
//! one of them, so a result on which all bases agree is also its result. Any other table is a
//! conflict. See docs/design/merges.md#merge-bases.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use maniac_changeset::Target;
use maniac_store::{MergeBases, Snapshot};

use super::plan::MergePlan;
use crate::conflict::{Conflict, Policy};
use crate::error::MergeError;

/// Plans the merge from the newest base, and adds a conflict wherever another base disagrees.
pub(crate) fn plan(
    bases: &MergeBases,
    policy: Policy,
    plan_from: impl Fn(&Snapshot) -> Result<MergePlan, MergeError>,
) -> Result<MergePlan, MergeError> {
    let mut plan = plan_from(&bases.newest)?;
    let ancestor = bases.newest.version();
    let remedy =
        format!("either policy merges from version {ancestor}; check the result with maniac_diff");
    let mut conflicts = Vec::new();
    for base in &bases.others {
        let version = base.version();
        let other = plan_from(base)?;
        // An equal change that this base has came to both sides from one commit.
        let other_rows = other.conflicts.iter().map(|row| (&row.table, &row.key));
        let other_rows: BTreeSet<_> = other_rows.collect();
        plan.conflicts
            .retain(|row| !row.is_equal_change || other_rows.contains(&(&row.table, &row.key)));

        let reason =
            format!("the merge bases {ancestor} and {version} give different results ({remedy})");
        for (kind, name, _) in effects(&plan)?.symmetric_difference(&effects(&other)?) {
            let conflict = Conflict::of_object(kind, name, &reason, policy);
            let is_listed = conflicts
                .iter()
                .any(|listed: &Conflict| listed.key == conflict.key);
            if !is_listed {
                conflicts.push(conflict);
            }
        }
    }
    if let Some(version) = bases.pruned.first() {
        let reason = format!("the merge base {version} is no longer stored ({remedy})");
        conflicts.push(Conflict::of_object("database", "main", &reason, policy));
    }
    // A source with new commits must be recorded as merged, even if their changes cancel out.
    plan.source_changed |= !bases.is_up_to_date;
    plan.schema_conflicts.extend(conflicts);
    Ok(plan)
}

/// Returns what a plan would do, as the kind and the name of an object with one change to it.
fn effects(plan: &MergePlan) -> Result<BTreeSet<(String, String, Vec<u8>)>, MergeError> {
    let mut effects = BTreeSet::new();
    let mut add = |kind: &str, name: &str, change: Vec<u8>| {
        effects.insert((kind.to_owned(), name.to_owned(), change))
    };
    for statement in &plan.statements {
        add(
            statement.kind,
            &statement.name,
            statement.sql.as_bytes().to_vec(),
        );
    }
    for object in &plan.objects {
        add(&object.kind, &object.name, object.sql.clone().into_bytes());
    }
    // These are header fields, such as `user_version`, by the names of their pragmas.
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

    // Represent the changes of a table by the sum of their hashes, which does not depend on their
    // order.
    let mut digests = BTreeMap::<String, u128>::new();
    // The same change has another effect in another changeset, so the index is hashed too.
    for (role, changeset) in changesets.into_iter().enumerate() {
        changeset.for_each(&mut |header, change| {
            let mut hasher = DefaultHasher::new();
            let records =
                [change.old, change.new].map(|record| record.map(|record| record.bytes()));
            (role, records).hash(&mut hasher);
            let digest = digests
                .entry(Target::of(&header).table.to_owned())
                .or_default();
            *digest += u128::from(hasher.finish());
        })?;
    }
    for (table, digest) in digests {
        add("table", &table, digest.to_le_bytes().to_vec());
    }
    Ok(effects)
}
