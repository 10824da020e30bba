//! Plans a row-level three-way merge of another branch's changes into this branch.
//!
//! ```text
//!             ancestor
//!      O ↙             ↘ T          O, T: differences
//!     ours               theirs
//! ```
//! A merge and an undo call the same `stages`, and add their own steps between them:
//!
//! | stage | result | modules |
//! |---|---|---|
//! | 1. Diff | both sides' changes | `diff`; for an undo `scope`, `later_writes`, `overlap` |
//! | 2. Match | pairs of tables and columns | `descent`, `renames`, `lineages` |
//! | 3. Schema | each table's definition | `tables`, `columns`, `schema`, `migrations` |
//! | 4. Rows | a `MergePlan` | `renumbering`, `moves`, `rows`, `values`, `virtual_tables` |
//! | 5. Check | the plan, applied in a savepoint | `crate::check` |

mod bases;
mod columns;
mod descent;
mod diff;
mod equal_constraints;
mod key;
mod later_writes;
mod lineages;
mod migrations;
mod moves;
mod options;
mod overlap;
mod plan;
mod relocation;
mod renames;
mod renumbering;
mod required_columns;
mod reused_keys;
mod rowids;
mod rows;
mod ruled_tables;
mod scan;
mod schema;
mod scope;
mod settings;
mod shape;
mod shared_updates;
mod stages;
mod tables;
mod values;
mod virtual_tables;
mod written_columns;

use maniac_store::{MergeBases, Snapshot};

pub use self::descent::{descent, snapshot_at};
use self::diff::Diff;
pub use self::key::integer_key;
use self::later_writes::LaterWrites;
use self::lineages::{Lineage, Schemas};
pub use self::options::MergeOptions;
use self::overlap::Overlap;
use self::plan::Omitted;
pub use self::plan::{Index, IndexStep, KeyCollision, MergePlan, ObjectKey, Renumbered, SchemaObject, Statement};
pub use self::relocation::plan_relocation;
pub use self::renames::Rename;
pub use self::renumbering::{Constraints, Reference, id_column, new_id};
pub use self::rowids::{PreferredRowid, Rowids, rowid_name};
use self::ruled_tables::LocalTables;
pub use self::scan::{changes, count_rows};
pub use self::schema::in_main;
pub use self::scope::Scope;
use self::stages::{Decided, Matched};
pub use self::values::winner;
pub use self::virtual_tables::{
    ShadowChanges, Translated, content_query, feeds, translate, undeclared_index, undeclared_indexes,
    unmaintained_indexes, unmergeable_tables,
};
use crate::conflict::Policy;
use crate::counters::Counters;
use crate::error::MergeError;
use crate::identity::ids::has_unique_key;
use crate::schema_cache::schema_of;

/// Plans how to apply to `ours` the changes that `theirs` has made since their merge bases.
///
/// # Errors
/// `BadRename` or `AmbiguousRename` if the renames are wrong or incomplete; other errors if a
/// snapshot is unreadable. Conflicts are not errors: the plan lists them.
pub fn merge_plan(
    bases: &MergeBases,
    ours: &Snapshot,
    theirs: &Snapshot,
    options: MergeOptions<'_>,
) -> Result<MergePlan, MergeError> {
    let plan_from = |base: &Snapshot, options: MergeOptions<'_>| match options.scope {
        Some(scope) => plan_undo([base, ours, theirs], scope, options),
        None => plan_merge([base, ours, theirs], options),
    };
    bases::plan(bases, options.policy, |base| match plan_from(base, options) {
        // Another base may already include the rename.
        Err(MergeError::BadRename { .. }) if base.version() != bases.newest.version() => {
            plan_from(base, MergeOptions { renames: &[], ..options })
        }
        plan => plan,
    })
}

/// Plans a merge or a pull from one ancestor.
fn plan_merge(
    snapshots @ [_, ours, theirs]: [&Snapshot; 3],
    options: MergeOptions<'_>,
) -> Result<MergePlan, MergeError> {
    let Some(diff) = Diff::read(snapshots, scan::changes)? else { return Ok(MergePlan::default()) };
    let (MergeOptions { policy, rules, .. }, mut plan) = (options, diff.empty_plan(options.rules, false));

    let mut matched = Matched::new(diff, options.renames)?;
    let Matched { diff: Diff { schemas, ours: here, theirs: there, .. }, lineages } = &mut matched;
    let local = LocalTables::separate(rules, lineages, snapshots, [here, there])?;
    plan.shared_updates = shared_updates::find(rules, [(here, ours, &schemas.ours), (there, theirs, &schemas.theirs)])?;

    let mut decided = Decided::new(matched, &local, options, &mut plan)?;
    let (Schemas { base, ours: here, theirs: there }, edited) = (&decided.diff.schemas, &decided.edited);
    plan.counted = Counters::find([base, here, there], [&edited.here, &edited.there]);

    decided.merge_rows(&Omitted::default(), options, &mut plan)?;
    renumbering::explain_collisions(&decided.lineages, options.renumber, &mut plan.conflicts);
    plan.conflicts.extend(shared_updates::exchanged_ids(snapshots, &plan.shared_updates)?);
    decided.find_undeclared_indexes(policy, &mut plan);
    ruled_tables::check_rules(&mut plan, ours, policy)?;
    Ok(plan)
}

/// Plans an undo, or a merge into a followed file.
fn plan_undo(
    snapshots @ [base, ours, theirs]: [&Snapshot; 3],
    scope: &Scope,
    options: MergeOptions<'_>,
) -> Result<MergePlan, MergeError> {
    let Some(mut diff) = Diff::read(snapshots, scan::recent_changes)? else { return Ok(MergePlan::default()) };
    let (MergeOptions { policy, rules, .. }, mut plan, mut omitted) =
        (options, diff.empty_plan(options.rules, true), Omitted::default());
    if let Some(table) = &scope.table {
        let all = diff.theirs.tables();
        diff.has_schema_changes = scope.select(table, &mut diff.schemas, &mut diff.theirs)?;
        (omitted.is_selection, omitted.unselected) = (true, &all - &diff.theirs.tables());
    }
    // REPLACE deletes rows without triggers. Before 3.35, SQLite disables TEMP triggers too.
    plan.allows_temp_triggers =
        !diff.has_schema_changes && policy != Policy::Theirs && rusqlite::version_number() >= 3_035_000;

    let mut matched = Matched::new(diff, options.renames)?;
    let diff = &mut matched.diff;
    diff.also_changed = diff.theirs.tables();
    if !scope.is_forced && diff.also_changed.iter().any(|table| has_unique_key(&diff.schemas.base, table)) {
        let sides = [(&diff.ours, ours, &*diff.schemas.ours), (&diff.theirs, theirs, &*diff.schemas.theirs)];
        plan.refusals = shared_updates::exchanged_ids(snapshots, &shared_updates::find(rules, sides)?)?;
        plan.refusals
            .iter_mut()
            .flat_map(|conflict| &mut conflict.reason)
            .for_each(|reason| *reason += ". To match rows by their ids, add --force or 'force'");
    }
    plan.increments = scope::take_increments(diff, rules)?;
    if let Some(later) = &LaterWrites::read(diff, &plan.increments, scope, rules)? {
        let (schemas, counters) = (&diff.schemas, Counters::of(&diff.schemas.ours));
        let has_inserts = diff.theirs.sections().iter().any(|section| section.updates < section.rows);
        Overlap { later, has_inserts, schemas, policy, counters, omitted: &mut omitted, plan: &mut plan }
            .resolve(&mut diff.theirs)?;
    }
    let overlapping = std::mem::take(&mut plan.conflicts);

    let mut decided = Decided::new(matched, &LocalTables::default(), options, &mut plan)?;

    // Only the increments add up, because they alone notice a second run.
    decided.merge_rows(&omitted, MergeOptions { may_repeat: true, ..options }, &mut plan)?;
    overlap::add_conflicts(&mut plan.conflicts, overlapping);
    plan.rowids = [Some(decided.rowids(theirs, Lineage::theirs)), Some(decided.rowids(ours, Lineage::ours))];
    plan.resolves_constraints &= policy != Policy::Abort
        && !scope.is_script
        && !scope.ignores_foreign_keys
        && (scope.table.is_none() || schema_of(base)? == schema_of(theirs)?);
    if scope.is_revert {
        // The ids of reverted rows must not be assigned again. A rebuilt table needs its counter.
        plan.counters.retain(|(table, _)| plan.statements.iter().any(|statement| statement.name == *table));
    }
    Ok(plan)
}
