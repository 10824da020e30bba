//! Gives the hot tier of a standby the definition that the writer has stored in the lake.
//!
//! The hot tier keeps its version. It takes the histories from the lake, and replays the commits
//! that they lack, so that they equal the writer's whenever it has learned of a change.

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::NextSchema;
use maniac_model::source::TableChange;
use maniac_model::sql::Name;
use maniac_sink::Target;

use crate::applier::Applier;
use crate::definition::Definition;
use crate::execute::context::{Context, ViewPlans};
use crate::execute::{self, missed_commits, schema};
use crate::history::rows;
use crate::plan::ViewStep;
use crate::plan::recovery::FailedMappings;
use crate::replica::{FollowedDefinition, ReplicaRole};

/// Returns the lake's definition if the hot tier has yet to be compared with it, and has reached
/// the version for which it is written.
pub(crate) fn pending(applier: &Applier) -> Option<Arc<FollowedDefinition>> {
    applier.hot_tier()?;
    let membership = applier.replica.as_ref()?.membership();
    let followed = membership.followed.clone()?;
    let adopted = membership.adopted.as_ref();
    let is_compared = adopted.is_some_and(|adopted| Arc::ptr_eq(adopted, &followed));
    let is_reached = applier.version().0 >= followed.definition.version;
    (!is_compared && is_reached && membership.role != ReplicaRole::Writer).then_some(followed)
}

/// Returns true if the hot tier must adopt the lake's definition. `adopted` is the one with which it
/// has been compared before.
pub(crate) fn is_needed(
    applier: &Applier,
    followed: &FollowedDefinition,
    adopted: Option<&FollowedDefinition>,
) -> Result<bool> {
    let own_options = applier.options();
    let has_same_options = own_options.selection == followed.options.selection()
        && own_options.attachment.options.mirror.admit == followed.options.mirror.admit;
    let definition = &followed.definition;
    if !has_same_options || definition.has_rows_in(applier.state().mapper.gaps()) {
        return Ok(true);
    }
    // The hot tier follows a migration before the lake does, so its own definition may differ.
    let known = match adopted {
        Some(adopted) => &adopted.definition,
        None => &Definition::current(applier.sink().session(), applier.sink().target())?,
    };
    Ok(known.number != definition.number || !known.declares_same(definition))
}

/// Replaces the hot tier's definition and its histories, in one transaction. Returns false, and
/// changes no table, if the lake has another definition by now.
pub(crate) fn run(
    applier: &mut Applier,
    lake: &Target,
    followed: &FollowedDefinition,
) -> Result<bool> {
    applier.reconcile()?;
    let cx = applier.context();
    for (view, _) in followed.definition.views.queries() {
        cx.source_views.drop_placeholder(cx.sink, cx.state, view);
    }
    let options = applier.options_mut();
    let admit = &mut options.attachment.options.mirror.admit;
    let former_admit = std::mem::replace(admit, followed.options.mirror.admit.clone());
    let former_selection = std::mem::replace(&mut options.selection, followed.options.selection());

    // The writer has validated the mappings, so one that fails here only stops its table.
    let outcome = applier.reconfigure(&|_, _| false, |cx, failed_mappings| {
        // The definition is read again, so that it is of the same snapshot as the histories.
        let current = Definition::of_tiers(cx.sink.session(), lake)?.unwrap_or_default();
        let definition = &followed.definition;
        if current.number != definition.number || !current.declares_same(definition) {
            return Ok(false);
        }
        for history in current.histories(cx.sink.session(), lake) {
            rows::copy_from(cx.sink.connection(), lake, &history.name, &[], None)?;
            cx.state.views.history_reloaded(&history.name);
        }
        let renames = adopt_mappings(cx, followed, failed_mappings)?;
        adopt_views(cx, definition, &renames)?;
        replay_histories(cx, &current)?;
        cx.finish_views(ViewPlans::Renew)?;
        Ok(true)
    });

    if !matches!(outcome, Ok(true)) {
        let options = applier.options_mut();
        options.attachment.options.mirror.admit = former_admit;
        options.selection = former_selection;
    }
    let state = applier.context().state;
    state.views.reserve_names(&mut state.tables);
    outcome
}

/// Reloads the tables whose mappings change. Returns the renames that the definition does not know.
fn adopt_mappings(
    cx: &mut Context,
    followed: &FollowedDefinition,
    failed_mappings: &FailedMappings,
) -> Result<Vec<TableChange>> {
    let former = cx.state.mapper.clone();
    let mut mapper = followed.definition.to_mapper();
    mapper.keep_stopped_of(&former);

    // Take the mappings through the migrations that the lake has yet to apply.
    let version = cx.state.version;
    let since = followed.valid_until;
    let mut renames = Vec::new();
    if since < version {
        let tables = cx.source.tables(version)?;
        renames = cx.source.renamed((&cx.source.identity(), since), version)?;
        let next = NextSchema {
            renames: &renames,
            ..NextSchema::of(&tables)
        };
        mapper.follow(cx.options.admission_rules(), next, since);
    }

    // Only the writer builds an evolution, and this replica may have been the writer.
    for evolution in former.evolutions() {
        if !evolution.is_view && !mapper.evolutions().contains(evolution) {
            schema::drop_table(cx, &evolution.shadow_name())?;
        }
    }
    if mapper.evolutions() != former.evolutions() {
        mapper.write_evolutions(cx.sink.connection())?;
    }

    // Histories that are ahead of their tables are left alone, so the loads do not write them.
    mapper.set_history_start(u64::MAX, mapper.resynced_ms());
    cx.state.mapper = mapper;
    let mut plan = cx.plan(|planner| planner.follow_mapper(&former, failed_mappings))?;
    plan.views = ViewStep::Postpone;
    execute::run(cx, plan, &|_, _| ())?;
    Ok(renames)
}

fn adopt_views(cx: &mut Context, definition: &Definition, renames: &[TableChange]) -> Result<()> {
    for view in cx.state.views.statuses(cx.sink.target()) {
        cx.state.tables.names().release(&view.name);
    }
    definition.views.replace(&mut cx.state.views, cx.sink)?;
    for TableChange { before, after } in renames {
        if let (Some(before), Some(after)) = (before, after)
            && *before != after.name
            && cx.state.mapper.mapping_of(&after.name).target.is_none()
        {
            cx.state.views.table_renamed(cx.sink, before, &after.name)?;
        }
    }
    Ok(())
}

/// Brings the histories, which have been copied at the version of `stored`, to the hot tier's.
fn replay_histories(cx: &mut Context, stored: &Definition) -> Result<()> {
    let mapper = &mut cx.state.mapper;
    let histories_at = stored.to_mapper().histories_at();
    mapper.set_history_start(histories_at, stored.resynced_ms);
    mapper.gaps_mut().clone_from(&stored.gaps);

    let version = cx.state.version;
    let copied_at = Version(stored.version);
    if copied_at >= version {
        return Ok(());
    }
    let mapped = mapper.mappings().iter().map(|(table, _)| Name::from(table));
    for table in Vec::from_iter(mapped) {
        // The history of a table that has stopped or is lost keeps this gap.
        cx.state.mapper.open_gap(&table, copied_at);
        if let Some(index) = cx.state.tables.position(&table) {
            missed_commits::record(cx, index, version)?;
            rows::record(cx.sink, cx.state, index, version, None)?;
        }
    }
    Ok(())
}
