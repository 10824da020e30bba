//! Loads all tables of a mirror at one version.
//!
//! - The *selection* is the choice of tables that the options `tables` and `exclude_tables` make.
//! - A *mapping* is the user's rule that selects, renames or computes a table's columns, and
//!   filters its rows.
//! - A *stopped* table keeps its rows but receives no changes, because its mapping fails or it
//!   might reveal a concealed column.
//! - The *lineage* records the columns and former names of the source's tables, so that mappings
//!   follow migrations and concealed columns stay concealed.
//! - A *history* is a table that keeps the earlier or deleted rows of a mapped table.
//! - A *gap* is a range of versions of which a history has only the net change.
//! - An *overlay* is a table that stores only the rows in which its branch differs, and reads the
//!   others from the mirror of another branch, its *base mirror*.
//! - A *retired* table is about to be dropped. A lake reuses it if the transaction creates its name
//!   again.

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{COLUMNS_TABLE, MirrorTable, Tables};
use maniac_model::source::Source;
use maniac_model::sql::sql;
use maniac_sink::{Connection, state};

use crate::apply::applier::Applier;
use crate::apply::context::{Context, table_filter};
use crate::apply::loader::LoadObserver;
use crate::apply::mapper::Successors;
use crate::apply::recovery::FailedMappings;
use crate::apply::{history, loader, remap};
use crate::bootstrap::overlay::Overlay;
use crate::load::expressions::name_taken;
use crate::load::stats::LoadedTable;

/// Fails with the error for a selection that matches nothing, unless the source has no ordinary
/// tables.
pub(crate) fn reject_empty_selection(source: &dyn Source, at: Version) -> Result<()> {
    let names: Vec<String> = source
        .tables(at)?
        .into_iter()
        .filter(|table| !table.is_virtual)
        .map(|table| table.name)
        .collect();
    if names.is_empty() {
        Ok(())
    } else {
        Err(Error::input(format!(
            "tables := ... and exclude_tables := ... choose none of the tables of {} ({}): name one of them, or a pattern such as '*'",
            source.identity().location,
            names.join(", ")
        )))
    }
}

/// Returns the selected tables as the mirror creates them. A table whose mapping fails stops, and a
/// name that is in use gets a numeric suffix. With `is_strict`, both are errors.
pub(crate) fn plan_tables(
    cx: &mut Context,
    at: Version,
    failed_mappings: &FailedMappings,
    is_strict: bool,
) -> Result<Tables> {
    cx.source.check_readable(at, table_filter(cx.options))?;
    let reserved = cx.sink.target().reserved_names();
    let mut mapped_tables = Vec::new();
    let mut unmapped_sources = Vec::new();
    for source in cx.selected_tables(at)? {
        // This mapping has failed in an earlier attempt at the transaction.
        if let Some(reason) = failed_mappings.get(&source.name.to_ascii_lowercase()) {
            cx.state.stop(&source.name, &source.name, reason);
            continue;
        }
        let mapped = cx.state.mapper.map(cx.sink.connection(), &source, None);
        // A table that can be mirrored again enters the lineage, and replaces its stopped copy.
        if mapped.is_ok() {
            cx.state.mapper.accept(&source);
            loader::drop_stopped(cx.sink, cx.state, cx.rejects, &source.name)?;
        }
        match mapped {
            Ok(Some(mapped)) => mapped_tables.push(mapped),
            // The table has no mapping.
            Ok(None) => unmapped_sources.push(source),
            Err(error) if !is_strict && error.stopped_table().is_some() => {
                cx.state
                    .stop(&source.name, &source.name, &error.to_string());
            }
            Err(error) => return Err(error),
        }
    }

    let mut tables = Tables::default();
    cx.state.views.reserve_names(&mut tables);
    cx.state.mapper.reserve_stopped_names(&mut tables);
    // Mapped tables claim their names first.
    for mapped in mapped_tables {
        let is_taken = unmapped_sources
            .iter()
            .any(|other| other.name.eq_ignore_ascii_case(&mapped.name));
        let name = tables.names().claim(&mapped.name);
        if is_strict && (is_taken || name != mapped.name) {
            return Err(name_taken(mapped));
        }
        tables.add(MirrorTable { name, ..mapped });
    }
    for source in unmapped_sources {
        let table = MirrorTable::of_source(&source, tables.names(), &reserved);
        tables.add(table);
    }
    Ok(tables)
}

/// Creates and fills `tables`, which become the mirror's tables at the version `at`. With `over`, a
/// table becomes an overlay if the base mirror has a compatible one.
pub(crate) fn load_tables(
    cx: &mut Context,
    tables: Tables,
    at: Version,
    over: Option<&Overlay>,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    let mut loaded = Vec::new();
    cx.state.tables = tables;
    for index in 0..cx.state.tables.len() {
        let name = cx.state.tables[index].name.clone();
        let shared = match over {
            Some(over) => over.create_table(cx.sink, &mut cx.state.tables, cx.rejects, index)?,
            None => None,
        };
        let copied = match shared {
            Some(copied) => copied,
            None => loader::load(cx, index, at, &|rows| progress(&name, rows))?,
        };
        loaded.push(LoadedTable {
            table: name,
            copied,
        });
    }
    loaded.sort_by(|a, b| a.table.cmp(&b.table));

    let Connection {
        session, target, ..
    } = cx.sink.connection();
    // Rewrite the stored column metadata from scratch.
    session.run(&sql!("DELETE FROM {}", target.table(COLUMNS_TABLE)))?;
    state::write_tables(session, target, &Tables::default(), &cx.state.tables)?;
    cx.sink
        .set_commit_message(&format!("copied at version {at}"), Some(at))?;
    cx.state.version = at;
    Ok(loaded)
}

/// Replaces all tables with those at the version `at`. If the source has diverged from the mirror,
/// `common` is the last version that they share.
pub(crate) fn replace_tables(
    cx: &mut Context,
    at: Version,
    common: Option<Version>,
    failed_mappings: &FailedMappings,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    let tables_before = cx.state.tables.clone();
    let mapper_before = cx.state.mapper.clone();
    tracing::info!(version = at.0, "reloading all tables");
    cx.source_views.clear(cx.sink.connection())?;
    // A lake keeps the tables of its views, so that their change feeds continue.
    let keeps_views = cx.sink.target().lake;
    if keeps_views {
        cx.state.views.schedule_rebuilds();
    } else {
        cx.state.views.clear(&mut *cx.sink)?;
    }
    // Store the new version, which may be lower than the old one.
    state::rebase(cx.sink.connection(), at, &cx.options.selection)?;
    let successors = skip_versions(cx, cx.state.version, at, common)?;
    let selected = cx.selected_tables(at)?;
    loader::drop_all_but(cx.sink, cx.state, cx.rejects, &selected)?;
    // The `false` lets a failing mapping stop its table instead of failing the reload.
    let tables = plan_tables(cx, at, failed_mappings, false)?;
    // The `true` says that the rows are right, so overlays that share them may keep them.
    for table in std::mem::take(&mut cx.state.tables).iter() {
        cx.sink.retire_table(&table.name, true)?;
    }

    let copied = load_tables(cx, tables, at, None, progress)?;
    remap::record_renames(cx.sink, cx.state, &tables_before, successors)?;
    history::close_dropped(
        cx.sink.connection(),
        cx.state,
        &tables_before,
        &mapper_before,
        at,
    )?;
    if keeps_views {
        // The `true` plans the views again, because their tables may have other columns.
        cx.finish_views(true)?;
    }
    Ok(copied)
}

/// Takes the mappings and the histories from the version `from` to `at`, without the commits in
/// between. `common` is as for [`replace_tables`]. Returns the renamed tables.
pub(crate) fn skip_versions(
    cx: &mut Context,
    from: Version,
    at: Version,
    common: Option<Version>,
) -> Result<Successors> {
    // The histories have rows of versions that the source no longer has.
    if let Some(common) = common {
        history::abandon_versions(cx.sink, &mut cx.state.mapper, common, at)?;
    } else {
        remap::follow_missed_exclusions(cx, from, at)?;
    }
    let successors = remap::follow_missed_migrations(cx, common.is_none().then_some(from), at)?;
    cx.state.mapper.add_gaps(common.unwrap_or(from), at);
    Ok(successors)
}

/// Runs `replace_tables` for the source's head, in its own transaction.
pub(crate) fn start_over(
    applier: &mut Applier,
    common: Option<Version>,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    // No mapping is required to work, so one that fails only stops its table.
    let copied = applier.transaction_isolating_failures(&|_, _| false, |cx, failed_mappings| {
        replace_tables(cx, cx.source.head()?, common, failed_mappings, progress)
    })?;
    applier.committed_schema_change();
    Ok(copied)
}

/// Reloads the tables and views of a running mirror at the source's head.
pub(crate) fn catch_up(applier: &mut Applier) -> Result<()> {
    // No common version is given, because the source has not diverged. Nobody watches the progress.
    if let Err(error) = start_over(applier, None, &|_, _| ()) {
        applier.mark_in_doubt();
        return Err(error);
    }
    let cx = applier.context();
    cx.sink.reload(&cx.state.tables)?;
    refresh_all_views(applier)
}

/// Recomputes the stale materialized views with new plans, and translates the source's views again.
pub(crate) fn refresh_all_views(applier: &mut Applier) -> Result<()> {
    applier.recompute_stale_views(true)?;
    applier.context().source_views.invalidate();
    applier.refresh_source_views();
    Ok(())
}
