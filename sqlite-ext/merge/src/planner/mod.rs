//! Plans a row-level three-way merge of another branch's changes into this branch.
//!
//! ```text
//!             ancestor
//!      O ↙             ↘ T          O, T: differences
//!     ours               theirs
//! ```
//! A merge and an undo call the same `stages`, and add their own steps between them:
//!
//! | stage | result |
//! |---|---|
//! | 1. `diff` | both sides' changes |
//! | 2. `matching` | pairs of tables and columns |
//! | 3. `schema` | each table's definition |
//! | 4. `rows` | a `MergePlan` |
//! | 5. `crate::check` | the plan, applied in a savepoint |
//!
//! The steps that only an undo has are in `undo`.

mod bases;
mod diff;
mod key;
pub(crate) mod matching;
mod options;
mod plan;
mod relocation;
mod rowids;
mod rows;
mod same_rows;
mod schema;
mod stages;
mod undo;

use maniac_store::{MergeBases, Snapshot};

pub(crate) use self::diff::scan::{changes, count_rows};
use self::diff::{Diff, scan};
pub(crate) use self::key::integer_key;
pub(crate) use self::matching::descent::{SchemaAt, descent, retained_since, snapshot_at};
pub(crate) use self::matching::renames::Rename;
pub(crate) use self::options::MergeOptions;
use self::plan::Omitted;
pub use self::plan::Renumbered;
pub(crate) use self::plan::{KeyCollision, MergePlan, ObjectKey, SchemaObject, Statement};
pub(crate) use self::relocation::plan_relocation;
pub(crate) use self::rowids::{PreferredRowid, Rowids, rowid_name};
pub(crate) use self::rows::renumbering::new_id;
use self::rows::ruled_tables::{self, LocalTables};
pub(crate) use self::rows::values::winner;
use self::rows::{renumbering, shared_updates};
pub(crate) use self::same_rows::{SameRows, Sameness};
pub(crate) use self::schema::statements::in_main;
use self::stages::{Decided, Matched};
use self::undo::later_writes::LaterWrites;
use self::undo::overlap::{self, Overlap};
use self::undo::scope;
pub(crate) use self::undo::scope::Scope;
use crate::conflict::Policy;
use crate::counters::Counters;
use crate::error::MergeError;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::three_way::{Pair, ThreeWay};
use crate::trigger::TEMP_TRIGGERS_VERSION;

/// Plans how to apply to `ours` the changes that `theirs` has made since their merge bases.
///
/// # Errors
/// `BadRename` or `AmbiguousRename` if the renames are wrong or incomplete; other errors if a
/// snapshot is unreadable. Conflicts are not errors: the plan lists them.
pub(crate) fn merge_plan(
    bases: &MergeBases,
    ours: &Snapshot,
    theirs: &Snapshot,
    options: MergeOptions<'_>,
) -> Result<MergePlan, MergeError> {
    // Only an undo has a scope.
    let plan_from = |base: &Snapshot, options: MergeOptions<'_>| match options.scope {
        Some(scope) => plan_undo(ThreeWay { base, ours, theirs }, scope, options),
        None => plan_merge(ThreeWay { base, ours, theirs }, options),
    };
    bases::plan(bases, options.policy, |base| {
        match plan_from(base, options) {
            // Another base may already include the rename, so plan from it without renames.
            Err(MergeError::BadRename { .. }) if base.version() != bases.newest.version() => {
                plan_from(
                    base,
                    MergeOptions {
                        renames: &[],
                        ..options
                    },
                )
            }
            plan => plan,
        }
    })
}

/// Returns our rows that a merge from one ancestor would give new ids.
///
/// # Errors
/// Fails as [`merge_plan`] does.
pub(crate) fn renumbered_rows(
    snapshots: ThreeWay<&Snapshot>,
    options: MergeOptions<'_>,
) -> Result<Vec<Renumbered>, MergeError> {
    Ok(plan_stages(snapshots, options)?.renumbered)
}

/// Plans a merge or a pull from one ancestor.
fn plan_merge(
    snapshots: ThreeWay<&Snapshot>,
    options: MergeOptions<'_>,
) -> Result<MergePlan, MergeError> {
    let mut plan = plan_stages(snapshots, options)?;
    ruled_tables::check_rules(&mut plan, snapshots.ours, options.policy)?;
    Ok(plan)
}

/// Runs the first four stages for a merge or a pull.
fn plan_stages(
    snapshots: ThreeWay<&Snapshot>,
    options: MergeOptions<'_>,
) -> Result<MergePlan, MergeError> {
    let Some(diff) = Diff::read(snapshots, scan::changes)? else {
        return Ok(MergePlan::default());
    };
    let MergeOptions { policy, rules, .. } = options;
    let mut plan = diff.empty_plan(rules);

    let mut matched = Matched::new(diff, options.renames)?;
    let Matched { diff, lineages } = &mut matched;
    // Leave out their changes of the tables with the rule 'local', whose rows are not merged.
    let local = LocalTables::separate(
        rules,
        lineages,
        snapshots,
        Pair {
            ours: &mut diff.ours,
            theirs: &mut diff.theirs,
        },
    )?;
    // Find the updated rows that the other side uses too. They may really be new rows under reused
    // ids.
    plan.shared_updates = shared_updates::find(rules, diff)?;

    let mut decided = Decided::new(matched, &local, options, &mut plan)?;
    let schemas = &decided.diff.schemas;
    let edited = &decided.edited;
    // Find the columns in which triggers count, since a merge runs no triggers.
    plan.counted = Counters::find(
        schemas.as_ref().map(|schema| &**schema),
        Pair {
            ours: &edited.here,
            theirs: &edited.there,
        },
    );

    // Only an undo omits changes.
    decided.merge_rows(&Omitted::default(), options, &mut plan)?;
    renumbering::explain_collisions(&decided.lineages, options.renumber, &mut plan);
    // A unique value that has moved to another id shows that this id now means another row.
    plan.conflicts.extend(shared_updates::exchanged_ids(
        snapshots,
        &plan.shared_updates,
    )?);
    decided.find_undeclared_indexes(policy, &mut plan);

    Ok(plan)
}

/// Plans an undo, or a merge into a followed file.
fn plan_undo(
    snapshots @ ThreeWay { base, theirs, .. }: ThreeWay<&Snapshot>,
    scope: &Scope,
    options: MergeOptions<'_>,
) -> Result<MergePlan, MergeError> {
    let Some(mut diff) = Diff::read(snapshots, scan::recent_changes)? else {
        return Ok(MergePlan::default());
    };
    let MergeOptions { policy, rules, .. } = options;
    let mut plan = diff.empty_plan(rules);
    plan.is_undo = true;

    let mut omitted = select_changes(&mut diff, scope)?;
    // REPLACE deletes rows without triggers. Before 3.35, SQLite disables TEMP triggers too. In
    // both cases they would miss changes, so the plan must not rely on them.
    plan.allows_temp_triggers = !diff.has_schema_changes
        && policy != Policy::Theirs
        && rusqlite::version_number() >= TEMP_TRIGGERS_VERSION;

    let mut matched = Matched::new(diff, options.renames)?;
    let diff = &mut matched.diff;
    // Later steps remove changes from `diff.theirs`, but their tables still count as changed.
    diff.also_changed = diff.theirs.tables();
    if !scope.is_forced {
        refuse_reused_ids(diff, rules, &mut plan)?;
    }
    // Columns with the rule 'sum' are undone by their differences, which keeps later increments.
    plan.increments = scope::take_increments(diff, rules)?;
    resolve_later_writes(diff, scope, options, &mut omitted, &mut plan)?;
    // Set these conflicts aside, so that the merge of rows does not list their rows a second time.
    let overlapping = std::mem::take(&mut plan.conflicts);

    let mut decided = Decided::new(matched, &LocalTables::default(), options, &mut plan)?;

    // With `may_repeat`, the merge of rows sums no values. Only the increments do, so that a
    // second run of the undo is known to repeat them.
    decided.merge_rows(
        &omitted,
        MergeOptions {
            may_repeat: true,
            ..options
        },
        &mut plan,
    )?;
    overlap::add_conflicts(&mut plan.conflicts, overlapping);
    // Each inserted row gets back the rowid that it had on its side.
    plan.rowids = Pair::from_fn(|side| Some(decided.rowids(side)));
    // Violated constraints are resolved only under a policy, on a live connection, and not if a
    // selection leaves out a change of the schema.
    plan.resolves_constraints &= policy != Policy::Abort
        && !scope.is_script
        && !scope.ignores_foreign_keys
        && (scope.table.is_none() || schema_of(base)? == schema_of(theirs)?);
    if scope.is_revert {
        // The ids of reverted rows must not be assigned again, so counters are not reverted. Only a
        // rebuilt table needs its counter written.
        plan.counters.retain(|(table, _)| {
            plan.statements
                .iter()
                .any(|statement| statement.name.is_spelled(table))
        });
    }
    Ok(plan)
}

/// Leaves out the changes outside the selected table or row.
fn select_changes(diff: &mut Diff<'_>, scope: &Scope) -> Result<Omitted, MergeError> {
    let mut omitted = Omitted::default();
    if let Some(table) = &scope.table {
        let all = diff.theirs.tables();
        diff.has_schema_changes = scope.select(table, &mut diff.schemas, &mut diff.theirs)?;
        omitted.is_selection = true;
        omitted.unselected = &all - &diff.theirs.tables();
    }
    Ok(omitted)
}

/// Refuses to undo the changes of a row whose id has passed to another row.
fn refuse_reused_ids(
    diff: &Diff<'_>,
    rules: &Rules,
    plan: &mut MergePlan,
) -> Result<(), MergeError> {
    plan.shared_updates = shared_updates::find(rules, diff)?;
    plan.refusals = shared_updates::exchanged_ids(diff.snapshots, &plan.shared_updates)?;
    for conflict in &mut plan.refusals {
        if let Some(reason) = &mut conflict.reason {
            *reason += ". To match rows by their ids, add --force or 'force'";
        }
    }
    Ok(())
}

/// Decides the rows that later versions have written too.
fn resolve_later_writes(
    diff: &mut Diff<'_>,
    scope: &Scope,
    MergeOptions { policy, rules, .. }: MergeOptions<'_>,
    omitted: &mut Omitted,
    plan: &mut MergePlan,
) -> Result<(), MergeError> {
    if let Some(later) = &LaterWrites::read(diff, &plan.increments, scope, rules)? {
        let schemas = &diff.schemas;
        let counters = Counters::of(&diff.schemas.ours);
        let has_inserts = diff
            .theirs
            .sections()
            .iter()
            .any(|section| section.updates < section.rows);
        let overlap = Overlap {
            later,
            has_inserts,
            schemas,
            policy,
            counters,
            omitted,
            plan,
        };
        overlap.resolve(&mut diff.theirs)?;
    }
    Ok(())
}
