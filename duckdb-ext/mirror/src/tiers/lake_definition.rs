//! Stores the definition and the histories of a tiered mirror in its lake, which owns them.
//!
//! A change is made in the hot tier first, where it is validated. The lake tier then applies it to
//! its own tables, and commits the [`Definition`] last, together with a copy of the histories. Only
//! then does the call that made the change return. See docs/design/definitions.md.

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{BACKUP_TABLE, Lineage};
use maniac_model::sql::Name;
use maniac_sink::{Connection, Target, state};
use maniac_views::Functions;

use crate::applier::Applier;
use crate::definition::Definition;
use crate::execute;
use crate::execute::context::{Context, ViewPlans};
use crate::history;
use crate::history::rows::ChangesSince;

/// The result of an attempt to store the hot tier's definition.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum StoreOutcome {
    /// The lake has the definition with this number.
    Stored(u64),
    /// The lake's tables cannot follow the definition yet, because a migration of the source lies
    /// between the tiers' versions, or because the definition has just changed again.
    Deferred,
}

/// Brings the lake's tables, its definition and its histories to those of the hot tier.
pub(crate) fn store(applier: &mut Applier, hot: &Target) -> Result<StoreOutcome> {
    applier.reconcile()?;
    let cached = Definition::current(applier.sink().session(), hot)?;
    if is_for_same_schema(&applier.context(), &cached) {
        if !is_followed_by_tables(&applier.context(), &cached) {
            adopt_mappings(applier, &cached)?;
        }
        adopt_partitioned_views(applier, &cached)?;
    }

    applier.transaction(|cx| {
        // The definition is read again, so that it is of the same moment as the histories.
        let current = Definition::current(cx.sink.session(), hot)?;
        let stored = Definition::of_tiers(cx.sink.session(), cx.sink.target())?.unwrap_or_default();
        let is_adopted = is_for_same_schema(cx, &current)
            && is_followed_by_tables(cx, &current)
            && current.views.are_adopted_by(&cx.state.views);
        if !is_adopted && !current.declares_same(&stored) {
            return Ok(StoreOutcome::Deferred);
        }
        write_changes(cx, hot, &current, &stored)?;
        Ok(StoreOutcome::Stored(current.number))
    })
}

/// Stores the definition and the histories of a hot tier that the mirror is leaving. The lake's
/// tables follow them later.
pub(crate) fn store_last(applier: &mut Applier, hot: &Target) -> Result<()> {
    applier.transaction(|cx| {
        let current = Definition::current(cx.sink.session(), hot)?;
        let stored = Definition::of_tiers(cx.sink.session(), cx.sink.target())?.unwrap_or_default();
        write_changes(cx, hot, &current, &stored)
    })
}

/// Returns true if the source has the same tables at the lake's version as at the definition's.
/// Otherwise a mapping could miss its table, which would then show its excluded columns.
fn is_for_same_schema(cx: &Context, definition: &Definition) -> bool {
    let version = Version(definition.version);
    if version == cx.state.version {
        return true;
    }
    match (
        cx.source.tables(version),
        cx.source.tables(cx.state.version),
    ) {
        (Ok(tables), Ok(lake_tables)) => tables == lake_tables,
        _ => false,
    }
}

/// Returns true if the lake's tables are mapped as the definition says. Only the hot tier records
/// histories, so the lake may need no lineage.
pub(crate) fn is_followed_by_tables(cx: &Context, definition: &Definition) -> bool {
    let mappings = definition.mappings.without_histories();
    *cx.state.mapper.mappings() == mappings
        && *cx.state.mapper.lineage() == lineage_of_tables(cx, definition)
}

/// Returns the lineage that the lake's tables have under a definition.
fn lineage_of_tables(cx: &Context, definition: &Definition) -> Lineage {
    let mappings = definition.mappings.without_histories();
    if definition
        .lineage
        .is_needed(&mappings, &cx.options.selection)
    {
        definition.lineage.clone()
    } else {
        Lineage::default()
    }
}

/// Applies the hot tier's mappings to the lake's tables. The lineage comes with them, so that both
/// tiers have the same tables and columns.
fn adopt_mappings(applier: &mut Applier, definition: &Definition) -> Result<()> {
    // The hot tier has validated the mappings, so one that fails here only stops its table.
    applier.reconfigure(&|_, _| false, |cx, failed_mappings| {
        let former_mapper = cx.state.mapper.clone();
        *cx.state.mapper.mappings_mut() = definition.mappings.without_histories();
        let lineage = lineage_of_tables(cx, definition);
        cx.state.mapper.set_lineage(lineage);
        let plan = cx.plan(|planner| planner.follow_mapper(&former_mapper, failed_mappings))?;
        execute::run(cx, plan, &|_, _| ())?;
        Ok(())
    })
}

/// Defines the hot tier's partitioned views in the lake. The lake tier maintains them itself, so
/// that each snapshot has them at its own version.
fn adopt_partitioned_views(applier: &mut Applier, definition: &Definition) -> Result<()> {
    let views = &definition.views;
    // A view that the lake has kept from before its tiers is dropped in the round after it stops.
    while !views.are_adopted_by(&applier.state().views) {
        let functions = Arc::new(Functions::read(applier.sink().session())?);
        applier.context().state.views.set_functions(functions);
        // No view is required to succeed: one that fails is stopped.
        applier.change_views("partitioned views defined", None, |cx| {
            views.adopt_in(&mut cx.state.views, &mut *cx.sink)
        })?;
        let state = applier.context().state;
        state.views.reserve_names(&mut state.tables);
        applier.recompute_stale_views(ViewPlans::Renew)?;
    }
    Ok(())
}

/// Replaces the `stored` definition with the hot tier's `current` one, and copies the histories.
fn write_changes(
    cx: &mut Context,
    hot: &Target,
    current: &Definition,
    stored: &Definition,
) -> Result<()> {
    if current.number < stored.number {
        return Err(Error::input(format!(
            "{} has a newer definition than {}: detach the mirror and attach it again, which rebuilds the latter",
            cx.sink.target().display_name(),
            hot.display_name()
        )));
    }
    // A hot tier that has just been created may be behind the lake's histories.
    if current.number == stored.number && current.version < stored.version {
        return Ok(());
    }
    let has_same_content = *current
        == Definition {
            version: current.version,
            committed_ms: current.committed_ms,
            ..stored.clone()
        };
    let histories = current.histories(cx.sink.session(), hot);
    let has_new_rows = current.version != stored.version
        && histories
            .iter()
            .any(|history| current.records(&history.name));
    let is_copied = |name: &str| cx.sink.connection().has_table(name);
    if has_same_content && !has_new_rows && histories.iter().all(|history| is_copied(&history.name))
    {
        return Ok(());
    }

    state::check_owner(cx.sink.connection())?;
    let connection = cx.sink.connection();
    let tables = state::read_tables(&connection.session, hot)?;
    // Otherwise, old rows may have changed too.
    let has_only_grown = current.mappings == stored.mappings
        && current.resynced_ms == stored.resynced_ms
        && current.gaps == stored.gaps
        && current.version >= stored.version;
    for history in histories {
        let name = &history.name;
        // Another copy of an ended history could write values that have been excluded since.
        let is_selected = history
            .table
            .as_ref()
            .is_some_and(|table| cx.options.selection.has(table));
        let has_ended = !is_selected || (!current.records(name) && !stored.records(name));
        if has_ended && connection.has_table(name) {
            continue;
        }
        check_name_is_free(cx, name)?;
        let index = history
            .table
            .as_ref()
            .and_then(|table| tables.position(table));
        let changes = match index {
            Some(index) if has_only_grown && current.records(name) => Some(ChangesSince {
                keys: tables[index].key_list(),
                version: stored.version,
            }),
            _ => None,
        };
        let omitted = current.omitted_columns(name, &current.mappings);
        history::rows::copy_from(connection, hot, name, &omitted, changes)?;
    }
    current.write_for_tiers(connection)?;
    cx.set_commit_message("hot tier backed up")
}

/// Fails if the copy of a history would replace one of the lake's own tables.
fn check_name_is_free(cx: &Context, history: &str) -> Result<()> {
    let mut tables = cx.state.tables.iter();
    match tables.find(|table| table.name == history) {
        None => Ok(()),
        Some(table) => Err(Error::input(format!(
            "the history {history} cannot be stored in {}, where the table {} has its name: give one of them \
             another name with maniac_map",
            cx.sink.target().display_name(),
            table.source
        ))),
    }
}

/// Returns the tables in which a lake tier stores the definition and the histories.
pub(crate) fn table_names(
    Connection {
        session, target, ..
    }: &Connection,
) -> Result<Vec<Name>> {
    let Some(definition) = Definition::of_tiers(session, target)? else {
        return Ok(Vec::new());
    };
    let histories = definition.histories(session, target).into_iter();
    Ok(histories
        .map(|history| history.name)
        .chain([BACKUP_TABLE.into()])
        .collect())
}
