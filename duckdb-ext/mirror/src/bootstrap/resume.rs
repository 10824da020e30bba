//! Resumes an existing mirror at its applied version, or reloads it if that is impossible.
//!
//! It also [upgrades](super::upgrade) a lake that an older release has written. Those releases also
//! left the state row open: they recorded later versions only in the labels of the lake's
//! snapshots.

use std::sync::Arc;

use maniac_base::{Kind, Presence, Version};
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{Mappings, Names, VIEWS_TABLE, renew};
use maniac_model::source::SourceTable;
use maniac_model::sql::{Name, literal};
use maniac_sink::state::{self, StateRow};
use maniac_sink::upgrade::{applied_time, applied_version, fence_tables};
use maniac_sink::{
    Connection, Drift, MaintenanceChange, Operation, Owner, Target, indexes, is_alive, upsert,
};
use maniac_views::Functions;

use crate::applier::{Applier, change_mappings};
use crate::bootstrap::salvage::{self, Inspection};
use crate::bootstrap::summary::count_rows;
use crate::bootstrap::{reload, upgrade};
use crate::convert::expressions::form;
use crate::convert::rejects::Rejects;
use crate::execute;
use crate::execute::load::LoadObserver;
use crate::execute::stats::LoadedTable;
use crate::read::table_filter;

/// How often a takeover is tried while batches of the previous owner commit first.
const TAKEOVER_ATTEMPTS: u32 = 10;

/// Takes over an existing mirror, and reloads those of its tables that cannot continue from the
/// applied version. With `resync`, it reloads all of them.
pub(crate) fn resume(
    applier: &mut Applier,
    inspection: &Inspection,
    maintenance: MaintenanceChange,
    resync: bool,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    // The mirror exists, but its state row is lost.
    let Some(state) = &inspection.state else {
        return salvage::rebuild(applier, inspection, progress);
    };
    let (applied, presence) = check_source(applier, state, resync)?;
    applier.context().state.version = applied;

    // Merge the given options with the stored ones.
    let options = applier.options_mut();
    options.maintenance = maintenance.of(state.maintenance);
    if options.selection.is_all() {
        options.selection = state.selection.clone();
    }
    let has_new_selection = options.selection != state.selection;
    let cx = applier.context();
    if has_new_selection && cx.selected_tables(cx.source.head()?)?.is_empty() {
        reload::reject_empty_selection(cx.source, cx.source.head()?)?;
    }

    // Take over the mirror, and reload everything if it cannot continue.
    if inspection.needs_rebuild() {
        check_other_owner(cx.sink.target(), state, &cx.sink.connection().owner)?;
        return salvage::rebuild(applier, inspection, progress);
    }
    take_ownership(applier, state)?;
    // DuckDB may have damaged an index while the mirror was detached. Such indexes are dropped
    // here, and created again below.
    let trusted_indexes = drop_untrusted_indexes(applier)?;
    let inlined = if inspection.missing.is_empty() {
        upgrade::replace_inlined_tables(applier)?
    } else {
        Default::default()
    };
    if resync {
        // If the source lacks the mirror's commit, `common` is the last version that both have.
        let common = match presence {
            Presence::Absent { common } => Some(common),
            _ => None,
        };
        return reload::start_over(applier, common, ReloadReason::Resync, progress);
    }
    // Another process may have advanced the mirror until it was fenced, so read again.
    if applier.sink().target().ends_in_parquet() {
        match applier.reread_state() {
            // The snapshots that recorded the applied version are gone, so only a reload gives a
            // known state.
            Err(Error::Expired(_)) => {
                return reload::start_over(applier, None, ReloadReason::MissedCommits, progress);
            }
            outcome => outcome?,
        }
    }
    // An older release has left the state row open, so store the applied version in it.
    if state.open_since.is_some() {
        applier.transaction(|cx| {
            state::write_version(cx.sink.connection(), cx.state.version)?;
            cx.set_commit_message("state row closed")
        })?;
    }

    // Reload the tables that have drifted, have lost files, or have inlined rows.
    // Auxiliary tables that lack files, such as those of views, are dropped and computed again.
    salvage::drop_derived_tables(applier, &inspection.missing)?;
    let cx = applier.context();
    let mut drift = cx.sink.find_drift(&cx.state.tables, cx.state.version)?;
    let needs_reload = |name: &str| inspection.missing.contains_key(name) || inlined.contains(name);
    drift.extend(
        cx.state
            .tables
            .iter()
            .filter(|table| needs_reload(&table.name))
            .map(|table| table.source.clone()),
    );
    let version = applier.version();
    match applier.context().selected_tables(version) {
        // The mirror was detached for longer than the store's retention.
        Err(Error::HistoryPruned(_)) => {
            return reload::start_over(applier, None, ReloadReason::MissedCommits, progress);
        }
        // A tag or a checkpoint has kept the version, but it may be that of a restored store.
        Ok(_) if presence == Presence::Unknown => {
            return reload::start_over(applier, None, ReloadReason::MissedCommits, progress);
        }
        sources => validate_tables(applier, &sources?, drift, progress)?,
    }
    let cx = applier.context();
    if let Some(lake) = cx.sink.as_lake_mut() {
        lake.restore_layouts(&cx.state.tables, version)?;
    }

    // Create the missing indexes, and load the tables that are selected but absent.
    let tables = applier.state().tables.clone();
    for table in tables
        .iter()
        .filter(|table| !indexes::are_present(table, &trusted_indexes))
    {
        applier.transaction(|cx| cx.sink.execute(Operation::Reindex(table)))?;
    }
    if has_new_selection {
        applier
            .source()
            .check_readable(version, table_filter(applier.options()))?;
    }
    // An older release has ignored the virtual tables that its selection names, so load them now.
    let selected = applier.context().selected_tables(version)?;
    let lacks_table = selected
        .iter()
        .any(|table| table.is_virtual && applier.state().tables.position(&table.name).is_none());
    // The lineage changes with the option `admit`, and if an earlier release has stored it.
    let mapper = &applier.state().mapper;
    let mut updated = mapper.clone();
    let rules = applier.options().admission_rules();
    updated.update_lineage(rules, version, || applier.source().tables(version))?;
    let has_new_lineage = !updated.is_unchanged_since(mapper);
    // Applying the same mappings again loads the missing tables, and retries the stopped ones.
    if has_new_selection || lacks_table || has_new_lineage || !mapper.stopped().is_empty() {
        applier.configure(applier.mappings().clone(), progress)?;
    }
    row_counts(applier)
}

/// Returns the applied version, and whether the source has that commit. Fails if it does not,
/// unless `resync` is set.
fn check_source(applier: &Applier, state: &StateRow, resync: bool) -> Result<(Version, Presence)> {
    let Connection {
        session,
        target,
        branch,
        source,
        ..
    } = applier.connection();
    let applied = applied_version(session, target, branch, state)?.unwrap_or(state.version);
    let former_cluster = state.attachment().unwrap_or_default().cluster;
    let has_left_cluster = former_cluster.is_some() && former_cluster != branch.cluster;

    // Another store or branch has no version in common with the mirror.
    let mut presence = Presence::Absent { common: Version(0) };
    if state.store == branch.store && state.branch_id == branch.branch_id {
        // Histories need every commit since the applied one, which a replica may have to download.
        if applier.state().mapper.has_histories() && !source.is_cached(applied) {
            source.fetch_history()?;
        }
        // A restored store reuses version numbers, so a commit is identified by its time too.
        let time_ms = applied_time(session, target, branch, state)?;
        presence = source.find_commit(applied, time_ms)?;
        if presence == Presence::Unknown && former_cluster != branch.cluster {
            // A replica may only lack the older history, which would decide the question.
            source.fetch_history()?;
            presence = source.find_commit(applied, time_ms)?;
        }
        // The mirror has no time if the source lacked the entry when the tables were loaded. An
        // entry that has appeared since then is suspect, except in a cluster, whose nodes and
        // replicas each begin at another version.
        let may_lack_entry = branch.cluster.is_some() || source.time_of(applied).is_none();
        let has_no_time = time_ms.is_none() && may_lack_entry;
        if presence == Presence::Unknown && has_no_time && !has_left_cluster {
            presence = Presence::Present;
        }
    }
    let reason = match presence {
        _ if resync => return Ok((applied, presence)),
        Presence::Absent { .. } => divergence(applier.connection(), state, applied)?,
        // A reload would discard what may be the only copy of the commits that a recovery has lost.
        Presence::Unknown if has_left_cluster => format!(
            "shows version {applied} of another cluster than that of {}, whose history does not prove that it has \
             this version, as after a recovery",
            branch.location
        ),
        Presence::Unknown | Presence::Present => return Ok((applied, presence)),
    };
    Err(Error::input(format!(
        "{} {reason}. Attach it with resync := true and schema := {}, which recopies its tables and keeps \
         its mappings, histories and views, or choose another schema",
        target.display_name(),
        literal(&target.schema)
    )))
}

/// Reads the mirror's metadata, and fences its previous owner.
fn take_ownership(applier: &mut Applier, state: &StateRow) -> Result<()> {
    let cx = applier.context();
    check_other_owner(cx.sink.target(), state, &cx.sink.connection().owner)?;
    cx.state.read_tables(cx.sink.connection())?;
    if state::has_table(cx.sink.session(), cx.sink.target(), VIEWS_TABLE)? {
        let functions = cx.sink.session().with_lakes_paused(Functions::read)?;
        cx.state.views.set_functions(Arc::new(functions));
        cx.state.read_views(cx.sink.connection())?;
    }

    // In a PostgreSQL catalog, a batch of the previous owner can make the claim conflict. Try
    // again.
    for attempt in 1.. {
        match claim(applier, state) {
            Ok(()) => break,
            Err(error)
                if attempt < TAKEOVER_ATTEMPTS
                    && error.kind() == Kind::Busy
                    && applier.sink().target().is_in_postgres() => {}
            Err(error) => return Err(error),
        }
    }
    *applier.context().rejects = Rejects::open(applier.sink().session(), applier.sink().target())?;
    Ok(())
}

/// Writes this applier's token into the state row, which fences the previous owner.
fn claim(applier: &mut Applier, state: &StateRow) -> Result<()> {
    applier.transaction(|cx| {
        state::claim(cx.sink.connection(), state, cx.options)?;
        let Connection {
            session, target, ..
        } = cx.sink.connection();
        // A batch of an older release may not write the state row, so touch every table to make it
        // conflict.
        if state.open_since.is_some() {
            session.with_writers_paused(|session| fence_tables(session, target))?;
        }
        cx.sink.execute(Operation::Label("attached", None))
    })
}

/// Compares the stored tables with the source and the sink, and reloads those that differ.
fn validate_tables(
    applier: &mut Applier,
    sources: &[SourceTable],
    drift: Drift,
    progress: LoadObserver,
) -> Result<()> {
    let cx = applier.context();
    let stored = cx.state.tables.clone();
    let target = cx.sink.target();
    // A table keeps its name in the mirror, so it claims one only from a throwaway set.
    let define = |source: &SourceTable| target.define(source, &mut Names::default());
    // `renew` redefines the tables whose stored columns differ from the source's, and names them.
    let renewed = renew(&mut cx.state.tables, sources, define);
    let tables_before = cx.state.tables.len();
    cx.state.apply_mappings(cx.sink.connection())?;
    // Plan the views again, because they may read columns that mappings compute.
    cx.state.read_views(cx.sink.connection())?;
    let Connection {
        session, target, ..
    } = cx.sink.connection();
    let mut drifted = session
        .with_lakes_paused(|session| upsert::drifted_tables(session, target, &cx.state.tables))?;
    drifted.extend(renewed);
    drifted.extend(drift);
    // Fewer tables than before mean that a mapping has failed, and the stop must be stored. A
    // mapping that fails during the repair only stops its table too.
    if !drifted.is_empty() || cx.state.tables.len() < tables_before {
        applier.transaction_isolating_failures(&|_, _| false, |cx, failed_mappings| {
            let mut plan = cx.plan(|planner| planner.repair(&drifted, failed_mappings));
            // The definitions and the stops above have changed the state outside a transaction.
            plan.stored_tables = Some(stored.clone());
            if !plan.mapper.stopped().is_empty() {
                plan.mapper.mark_changed();
            }
            execute::run(cx, plan, progress)
        })?;
    }
    Ok(())
}

/// Returns the indexes that remain. Views create theirs again in the next batch. Before that, it
/// drops those that DuckDB may have damaged while the mirror was detached.
fn drop_untrusted_indexes(applier: &Applier) -> Result<Vec<String>> {
    let views = applier.state().views.tables();
    let may_have_any = !views.is_empty()
        || applier
            .mappings()
            .iter()
            .any(|(_, mapping)| !mapping.indexes.is_empty());
    if may_have_any && applier.sink().target().is_native() {
        indexes::drop_untrusted(applier.connection(), &views)
    } else {
        Ok(Vec::new())
    }
}

pub(crate) fn row_counts(applier: &Applier) -> Result<Vec<LoadedTable>> {
    count_rows(
        applier.sink().session(),
        applier.sink().target(),
        &applier.state().tables,
    )
}

/// Applies mappings that are written for the source's newest schema, which the mirror may
/// not have reached yet. Until it has:
///
/// - a table whose mapping fits only the newer schema stops;
/// - a table that will be dropped or renamed keeps its mapping;
/// - a table that will be altered continues to exclude the columns that it excludes now.
pub(crate) fn configure_ahead(
    applier: &mut Applier,
    mut mappings: Mappings,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    let cx = applier.context();
    let present = cx.selected_tables(cx.state.version)?;
    let newest = cx.selected_tables(cx.source.head()?)?;

    // Refuse a mapping that does not even fit the newest schema.
    for source in newest.iter().filter(|source| !present.contains(source)) {
        let Connection {
            session, target, ..
        } = cx.sink.connection();
        // Only the error matters. `form` resolves the mapping and lets DuckDB check it.
        let mapping = cx.state.mapper.lineage().future_mapping(&mappings, source);
        form(session, target, mapping, source, None)?;
    }

    let has = |tables: &[SourceTable], name: &str| tables.iter().any(|table| table.name == name);
    // A table that the newest schema lacks keeps its present mapping.
    for (name, mapping) in cx
        .state
        .mapper
        .mappings()
        .iter()
        .filter(|(name, _)| has(&present, name) && !has(&newest, name))
    {
        mappings.set(name, mapping.clone());
    }
    let (unchanged, changing): (Vec<_>, Vec<_>) = present
        .into_iter()
        .partition(|source| newest.contains(source));
    // A table that will be altered must not show columns that it excludes now.
    for source in &changing {
        let Some(former) = cx.state.mapper.mappings().get(&source.name) else {
            continue;
        };
        let mut mapping = mappings.get(&source.name).cloned().unwrap_or_default();
        let chosen_before = former.chosen();
        let chosen_after = mapping.chosen();
        let names = source.columns.iter().map(|column| &column.name);
        let revealed = names.filter(|name| chosen_after.has(name) && !chosen_before.has(name));
        mapping.exclude.extend(revealed.map(Name::to_string));
        mappings.set(&source.name, mapping);
    }

    // Only a changed mapping of a table that stays as it is must work now. Any other may stop its
    // table.
    let is_required = |source: &str, before: &Mappings| {
        has(&unchanged, source) && mappings.get(source) != before.get(source)
    };
    applier.reconfigure(&is_required, |cx, failed_mappings| {
        change_mappings(cx, mappings.clone(), failed_mappings, progress)
    })
}

/// Describes why the source lacks the mirror's `version`.
fn divergence(
    Connection {
        branch: identity,
        source,
        ..
    }: &Connection,
    state: &StateRow,
    version: Version,
) -> Result<String> {
    if state.store == identity.store && state.branch_id == identity.branch_id {
        let head = source.head()?;
        let location = &identity.location;
        return Ok(if version > head {
            format!(
                "shows version {version} and {location} is at {head}: the store is older than its mirror"
            )
        } else {
            format!(
                "shows a version {version} that {location} does not have: the store went back to a backup, and has \
                 another history"
            )
        });
    }

    let StateRow {
        branch: former_branch,
        location: former_location,
        ..
    } = state;
    let branch = &identity.branch;
    let location = &identity.location;
    let which = if former_branch != branch || former_location != location {
        format!("branch {former_branch} of {former_location}, not branch {branch} of {location}")
    } else if state.store == identity.store {
        format!(
            "a branch {branch} of {location} that has been dropped or renamed, not the one of that name that is there now"
        )
    } else {
        format!("a store that was at {location} before, not the one that is there now")
    };
    Ok(format!("mirrors {which}"))
}

/// Fails if a running local process owns the mirror.
pub(crate) fn check_other_owner(target: &Target, state: &StateRow, owner: &Owner) -> Result<()> {
    // A token that cannot be parsed, such as that of a released mirror, names no process.
    let Some(other) = Owner::parse(&state.owner) else {
        return Ok(());
    };
    if other == *owner || !is_alive(&other) {
        return Ok(());
    }
    Err(Error::input(format!(
        "process {} on this machine applies changes to {}: call maniac_detach there first, or end it",
        other.process,
        target.display_name()
    )))
}
