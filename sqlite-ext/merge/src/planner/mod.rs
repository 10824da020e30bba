//! Plans a row-level three-way merge of another branch's changes into this branch.
//!
//! ```text
//!             ancestor
//!      O ↙             ↘ T          O, T: differences
//!     ours               theirs
//! ```
//!
//! - `plan` defines the result: statements, changesets and conflicts.
//! - `bases` checks that merge bases which could not be merged give the same result.
//! - `scope` and `later_writes` select the changes of a repair, and find its further conflicts.
//! - `descent` matches each side's tables with the ancestor's, and `lineages` joins both sides.
//! - `tables` decides the outcome for each table, and `columns` merges two definitions.
//! - `migrations` finds backfills and renames that have missed the other side's rows.
//! - `schema` merges indexes, views and triggers, and generates the statements.
//! - `renumbering` gives our rows new ids where both sides inserted under one automatic id.
//! - `moves` finds keyless rows whose rowids differ from the ancestor's.
//! - `rows` converts T to the merged layouts of `shape`. `values` merges a row that both change.
//! - `ruled_tables` leaves out the rows of local tables.

mod bases;
mod columns;
mod descent;
mod equal_constraints;
mod key;
mod later_writes;
mod lineages;
mod migrations;
mod moves;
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
mod tables;
mod values;
mod virtual_tables;
mod written_columns;

use std::collections::{HashMap, HashSet};

use maniac_diff::match_tables;
use maniac_history::HistoryError;
use maniac_sqlite_format::{Database, Encoding, Schema, Table};
use maniac_store::{MergeBases, Snapshot};

use self::descent::descent;
pub use self::key::integer_key;
use self::later_writes::LaterWrites;
use self::lineages::{Lineage, Schemas, SideTable};
use self::migrations::{Ancestor, Side};
pub use self::plan::{Index, IndexStep, KeyCollision, MergePlan, Renumbered, SchemaObject, Statement};
pub use self::relocation::plan_relocation;
pub use self::renames::Rename;
use self::renumbering::Renumbering;
pub use self::renumbering::{Constraints, Reference, new_id};
pub use self::rowids::{PreferredRowid, Rowids, rowid_name};
use self::ruled_tables::LocalTables;
pub use self::scan::{append_table, changes, count_rows};
pub use self::schema::in_main;
pub use self::scope::Scope;
use self::tables::{Edited, edited};
pub use self::virtual_tables::{
    ShadowChanges, Translated, content_query, translate, unmaintained_indexes, unmergeable_tables,
};
use self::written_columns::WrittenColumns;
use crate::conflict::Policy;
use crate::counters::Counters;
use crate::error::MergeError;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;

/// The choices that a merge is planned with.
#[derive(Clone, Copy)]
pub struct MergeOptions<'o> {
    /// The side that wins a conflict.
    pub policy: Policy,
    /// The renames that the user asserts.
    pub renames: &'o [Rename],
    /// A rebuilt table is normally filled with our rows first. These tables start from their rows
    /// instead, because our rows may violate the new constraints until their changes are applied.
    pub theirs_first: &'o HashSet<String>,
    /// True if columns that both sides added come in their order, with ours last.
    pub has_their_order: bool,
    /// Our constraints, if rows that collide under an automatic id are to be renumbered.
    pub renumber: Option<&'o Constraints>,
    /// The declared rules. A revert or a repair has none.
    pub rules: &'o Rules,
    /// True if their changes may include ours, as after a restore, so that a sum could count twice.
    pub may_repeat: bool,
    /// True if the base has been brought to the release of both sides.
    pub is_upgraded: bool,
    /// Present for a repair.
    pub scope: Option<&'o Scope>,
}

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
    bases::plan(bases, options.policy, |base| match plan_from(base, ours, theirs, options) {
        // Another base may already include the rename.
        Err(MergeError::BadRename { .. }) if base.version() != bases.newest.version() => {
            plan_from(base, ours, theirs, MergeOptions { renames: &[], ..options })
        }
        plan => plan,
    })
}

/// Plans a merge from one ancestor.
fn plan_from(
    base: &Snapshot,
    ours: &Snapshot,
    theirs: &Snapshot,
    options: MergeOptions<'_>,
) -> Result<MergePlan, MergeError> {
    let MergeOptions {
        policy,
        renames,
        theirs_first,
        has_their_order,
        renumber,
        rules,
        may_repeat,
        is_upgraded,
        scope,
    } = options;
    let changes = if scope.is_some() { scan::recent_changes } else { scan::changes };
    let (mut their_changes, mut has_schema_changes) = changes(base, theirs)?;
    let mut plan = MergePlan { by_hidden_rowid: their_changes.sibling(), ..MergePlan::default() };
    let settings = settings::Sides::read(base, ours, theirs)?;
    if their_changes.rows() == 0 && !has_schema_changes && !settings.changed_there() {
        return Ok(plan);
    }
    plan.source_changed = true;
    let (mut our_changes, _) = changes(base, ours)?;
    let mut schemas = Schemas { base: schema_of(base)?, ours: schema_of(ours)?, theirs: schema_of(theirs)? };
    let (changed_at_first, is_revert) = (their_changes.tables(), scope.is_some_and(|scope| scope.is_revert));
    let only_table = scope.and_then(|scope| scope.table.as_deref());
    if let Some((scope, table)) = scope.zip(only_table) {
        has_schema_changes = scope.select(table, &mut schemas, &mut their_changes)?;
    }
    let our_tables = descent((base, &schemas.base), (ours, &schemas.ours), renames, &mut our_changes)?;
    let their_tables = descent((base, &schemas.base), (theirs, &schemas.theirs), renames, &mut their_changes)?;
    let is_used = |rename: &&Rename| {
        our_tables.iter().chain(&their_tables).any(|pair| {
            rename.is_of_table(pair) || rename.column_in(pair).is_some_and(|(from, to)| pair.columns[to] == Some(from))
        })
    };
    if let Some(Rename { from, to }) = renames.iter().find(|rename| !is_used(rename)).cloned() {
        return Err(MergeError::BadRename { from, to });
    }
    let mut lineages = lineages::lineages(&schemas.base, our_tables, their_tables);
    let local = match scope {
        None => LocalTables::separate(rules, &lineages, [base, ours, theirs], [&mut our_changes, &mut their_changes])?,
        Some(_) => LocalTables::default(),
    };
    let (there, mut contested) = (edited(&their_changes, &schemas.theirs), Vec::new());
    if let Some(scope) = scope {
        plan.increments = scope.take_increments(&schemas, &mut their_changes)?;
        let (changes, snapshots) = ([&their_changes, &plan.increments], [base, ours, theirs]);
        if let Some(later) = LaterWrites::read(changes, snapshots, &our_changes, &schemas, scope)? {
            contested = later.contest(&mut their_changes, false, &schemas, policy)?;
            contested.extend(later.contest(&mut plan.increments, true, &schemas, policy)?);
        }
        // REPLACE deletes rows without triggers. Before 3.35, SQLite disables TEMP triggers too.
        plan.allows_temp_triggers = !has_schema_changes
            && policy != Policy::Theirs
            && renumber.is_none()
            && rusqlite::version_number() >= 3_035_000;
    }
    if scope.is_none() {
        let (here, there) = ((&our_changes, ours, &*schemas.ours), (&their_changes, theirs, &*schemas.theirs));
        plan.shared_updates = shared_updates::find(rules, [here, there])?;
    }
    let edited = Edited {
        columns_here: WrittenColumns::read(&our_changes, &schemas.ours)?,
        columns_there: WrittenColumns::read(&their_changes, &schemas.theirs)?,
        here: &edited(&our_changes, &schemas.ours) | &local.filled,
        there,
        is_repair: scope.is_some(),
    };
    let mut decisions = tables::decide(
        &lineages,
        &edited,
        (policy, has_their_order),
        theirs_first,
        encoding(ours)?,
        &mut plan.schema_conflicts,
    );
    local.protect(&lineages, &mut decisions, &mut plan);
    if scope.is_none() {
        plan.counted =
            Counters::find([&schemas.base, &schemas.ours, &schemas.theirs], [&edited.here, &edited.there], rules);
        plan.counted.recounts.iter_mut().for_each(|recount| recount.adds &= !may_repeat);
    }
    for (lineage, _) in lineages.iter().zip(&decisions).filter(|(_, decision)| !decision.resolved) {
        let (Some(table), Some(here), Some(there)) = (&lineage.base, &lineage.ours, &lineage.theirs) else { continue };
        let here =
            Side { snapshot: ours, schema: &schemas.ours, table: here, written: &edited.columns_here, restores: false };
        let there = Side {
            snapshot: theirs,
            schema: &schemas.theirs,
            table: there,
            written: &edited.columns_there,
            restores: is_revert,
        };
        if !is_upgraded && !lineage.is_shadow() && !lineage.is_virtual() {
            let reason = Ancestor { snapshot: base, schema: &schemas.base, table }.incomplete_migration(here, there)?;
            plan.schema_conflicts.extend(reason.map(|reason| tables::conflict(lineage, reason, policy)));
        }
    }
    plan.redefined_by_loser = tables::redefined_by_loser(&lineages, &decisions, policy);
    if !edited.there.is_empty() {
        plan.our_unique_indexes = schema::unique_only_in_ours(&schemas);
    }
    has_schema_changes |= decisions.iter().any(|decision| decision.drop);
    if has_schema_changes || !plan.schema_conflicts.is_empty() || !plan.our_unique_indexes.is_empty() {
        schema::plan(&schemas, &lineages, &decisions, policy, &mut plan);
    }
    let searches = virtual_tables::SearchInputs {
        is_upgraded,
        schemas: &schemas,
        snapshots: [base, ours, theirs],
        changes: [&our_changes, &their_changes],
        lineages: &lineages,
        decisions: &decisions,
    };
    let searches = if scope.is_none() { searches.find()? } else { Default::default() };
    let merge = virtual_tables::Merge {
        schemas: &mut schemas,
        base,
        ours,
        theirs,
        changed_here: &edited.here,
        changed_there: &edited.there,
        lineages: &mut lineages,
        decisions: &mut decisions,
        plan: &mut plan,
        is_partial: only_table.is_some() || policy == Policy::Ours && !contested.is_empty(),
        may_resolve: scope.is_none() && policy != Policy::Abort,
        searches: &searches,
        is_pull: has_their_order,
        is_script: scope.is_some_and(|scope| scope.is_script),
        is_revert,
        changed_at_first: &changed_at_first,
    };
    let replaced = merge.run()?;
    let theirs_whole = |name: &str| {
        let named = |table: &Table| table.name.eq_ignore_ascii_case(name);
        let lineage =
            lineages.iter().position(|lineage| lineage.theirs.as_ref().is_some_and(|side| named(&side.table)));
        lineage.is_some_and(|n| decisions[n].rows.is_whole())
    };
    let mut whole = Spool::new(theirs.store());
    if decisions.iter().any(|decision| decision.rows.is_whole()) {
        for pair in match_tables(&Schema::default(), &*schema_of(theirs)?) {
            if pair.new.as_ref().is_some_and(|table| table.is_tracked() && theirs_whole(&table.name)) {
                scan::append_table(theirs, theirs, &pair, &mut whole)?;
            }
        }
    }
    let whole = replaced.whole(whole)?;
    let base_to_theirs = replaced.base_to_theirs(their_changes)?;
    let base_to_ours = replaced.base_to_ours(our_changes)?;
    let mut renumbering = Renumbering::default();
    if let Some(constraints) = renumber {
        let inputs = renumbering::Inputs {
            constraints,
            lineages: &lineages,
            schema: &schemas.ours,
            snapshots: [base, ours, theirs],
            settings: &settings,
            base_to_ours: &base_to_ours,
            base_to_theirs: &base_to_theirs,
        };
        renumbering = inputs.plan(&mut plan)?;
    }
    searches.add_to(&mut plan);
    let documents = |side: &Snapshot, schema: &Schema| {
        let content =
            |n: usize| Some((n, schema.table(&format!("{}_content", lineages[n].ours.as_ref()?.table.name))?));
        let unkeyed = (0..lineages.len()).filter(|n| replaced.is_document(*n) && !replaced.keyed.contains(n));
        let content: HashMap<_, _> = unkeyed.filter_map(content).map(|(n, table)| (n, table.clone())).collect();
        moves::Documents {
            may_have_moved: !content.is_empty() && (base.is_draft() || side.merge_of(base).is_some()),
            content,
        }
    };
    let (here, there) = (documents(ours, &schemas.ours), documents(theirs, &schemas.theirs));
    let mut moves = moves::extract(&lineages, (ours, base_to_ours, &here), (theirs, base_to_theirs, &there))?;
    if !plan.renumbered.is_empty() {
        moves.base_to_ours = renumbering.rewrite(&moves.base_to_ours)?.changes;
    }
    for (_, lineage) in lineages.iter().enumerate().filter(|(n, _)| replaced.is_document(*n) && moves.has(*n)) {
        let reason = "a document has another rowid than in the merge base, as after an earlier merge (either \
                      policy matches documents by their content, and gives new ones unused rowids)";
        plan.schema_conflicts.push(tables::conflict(lineage, reason.into(), policy));
    }
    let sides = rows::Sides {
        schemas: &schemas,
        lineages: &lineages,
        decisions: &decisions,
        moves: &moves,
        whole: &whole,
        replaced: &replaced,
        renumber,
        is_revert,
        rules: scope.is_none().then_some(rules),
        may_repeat,
    };
    rows::plan(&sides, &mut plan)?;
    if scope.is_none() {
        renumbering::explain_collisions(&lineages, renumber, &mut plan.conflicts);
    }
    later_writes::add_conflicts(&mut plan.conflicts, contested);
    for (lineage, decision) in lineages.iter().zip(&decisions) {
        plan.tables.tables.extend(decision.merged.iter().map(|merged| merged.table.clone()));
        let overwritten = lineage.ours.iter().filter(|ours| decision.overwrites(&ours.table));
        plan.overwritten.extend(overwritten.map(|ours| ours.table.name.clone()));
    }
    plan.rules = rules.clone();
    ruled_tables::check_rules(&mut plan, ours, policy)?;
    plan.resolves_constraints = scope.is_none() && equal_constraints::has_equal_constraints(&schemas, &lineages, &plan);
    plan.with_moved_rows.extend((0..lineages.len()).filter(|&n| moves.has(n)).map(|n| lineages[n].name().to_owned()));
    if !is_revert {
        plan.refusals.extend(required_columns::incomplete_rows(&decisions, &plan)?);
    }
    let rowids = |snapshot, side: fn(&Lineage) -> Option<&SideTable>| {
        let pairs = lineages.iter().zip(&decisions);
        let tables =
            pairs.filter_map(|(lineage, decision)| Some([&*side(lineage)?.table, &*decision.merged.as_ref()?.table]));
        scope.map(|_| Rowids::new(snapshot, tables))
    };
    plan.rowids = [rowids(theirs, |lineage| lineage.theirs.as_ref()), rowids(ours, |lineage| lineage.ours.as_ref())];
    if only_table.is_none() {
        settings.numbers(&mut plan);
    }
    settings.counters(&lineages, &decisions, &mut plan);
    Ok(plan)
}

fn encoding(snapshot: &Snapshot) -> Result<Encoding, MergeError> {
    let version = snapshot.version();
    let database = Database::open(snapshot).map_err(|source| HistoryError::Schema { version, source })?;
    Ok(database.map(|database| database.header().encoding).unwrap_or_default())
}
