//! Keeps mapped tables consistent with changes to the configuration and to the source's schema.
//!
//! ```text
//!   an unused column is added or dropped      the table continues unchanged
//!   its columns change in another way         the table is reloaded
//!   an excluded column is dropped             the table continues, and withholds new columns
//!   the mapping uses a dropped column         the table stops; other tables continue
//! ```
//!
//! A stopped table keeps its rows, and is reloaded when its mapping works again.
//!
//! - A *mapping* is the user's rule that selects, renames or computes a table's columns, and
//!   filters its rows.
//! - The *lineage* records the columns and former names of the source's tables, so that mappings
//!   follow migrations and concealed columns stay concealed.
//! - A *history* is a table that keeps the earlier or deleted rows of a mapped table.
//! - A *gap* is a range of versions of which a history has only the net change.

use std::collections::HashMap;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{Mapping, Mappings, MirrorTable, Tables};
use maniac_model::source::{SourceTable, TableChange};
use maniac_sink::{Sink, state};

use crate::apply::context::Context;
use crate::apply::loader;
use crate::apply::loader::LoadObserver;
use crate::apply::mapper::{Mapper, Successors};
use crate::apply::recovery::FailedMappings;
use crate::apply::state::MirrorState;
use crate::load::rejects::Rejects;
use crate::load::stats::LoadedTable;

/// Replaces the mappings with the user's, and runs [`reload_changed_tables`].
pub(crate) fn apply_mappings(
    cx: &mut Context,
    mappings: Mappings,
    failed_mappings: &FailedMappings,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    let former_mapper = cx.state.mapper.clone();
    let former_mappings = former_mapper.mappings();
    former_mapper
        .lineage()
        .check_renames(former_mappings, &mappings)?;
    // End the histories of the changed mappings with an open gap, because one may continue later.
    for (table, former) in former_mappings.iter() {
        if mappings.get(table) != Some(former) {
            cx.state.mapper.open_gap(table, cx.state.version);
        }
    }
    *cx.state.mapper.mappings_mut() = mappings;
    // The lineage begins with the mirror's first mapping, and is cleared after its last one.
    start_lineage(cx, cx.state.version)?;

    for source in cx.selected_tables(cx.state.version)? {
        let name = &source.name;
        let is_unchanged = cx.state.mapper.mappings().get(name) == former_mappings.get(name);
        if is_unchanged || failed_mappings.contains_key(&name.to_ascii_lowercase()) {
            continue;
        }
        // The mapping of a lost table has moved if the user has repeated it for this one.
        let mapping = cx.state.mapper.mapping_of(name);
        let lineage = former_mapper.lineage();
        if let Some(lost) = lineage.continued_by(former_mappings, name, &mapping) {
            cx.state.mapper.mappings_mut().set(lost, Mapping::default());
            let from = former_mapper.mapping_of(lost).target.unwrap_or(lost.into());
            let to = mapping.target.as_ref().unwrap_or(name);
            cx.state.views.table_renamed(cx.sink, &from, to)?;
        }
        // Record the table's present columns in the lineage, as those that the new mapping is for.
        cx.state.mapper.trust(&source);
    }
    cx.state.mapper.forget_unmapped_lost_tables(&former_mapper);
    reload_changed_tables(cx, &former_mapper, failed_mappings, progress)
}

/// Reloads the tables that are missing, or that `former_mapper` has mapped in another way than the
/// present one. The tables in `failed_mappings` have failed in an earlier attempt, and stop.
pub(crate) fn reload_changed_tables(
    cx: &mut Context,
    former_mapper: &Mapper,
    failed_mappings: &FailedMappings,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    cx.sink.check_owner()?;
    let stored = cx.state.tables.clone();
    let former_mappings = former_mapper.mappings();
    let mut to_load = Vec::new();
    let sources = cx.selected_tables(cx.state.version)?;
    loader::drop_all_but(cx.sink, cx.state, cx.rejects, &sources)?;

    // Find the tables to load, and stop those whose unchanged mappings fail.
    for source in sources {
        let differs =
            cx.state.mapper.mappings().get(&source.name) != former_mappings.get(&source.name);
        let key = source.name.to_ascii_lowercase();
        if let Some(reason) = failed_mappings.get(&key) {
            cx.state.stop(&source.name, &source.name, reason);
            continue;
        }
        // A table's withheld columns return when the mirror loses its last mapping.
        let is_as_before =
            cx.state.mapper.applied_mapping(&key) == former_mapper.applied_mapping(&key);
        let is_suspect = cx.state.mapper.lineage().is_suspect(&key);
        if !differs && is_as_before && !is_suspect && cx.state.tables.position(&key).is_some() {
            continue;
        }
        // A mapping that the caller has just changed must work, so its failure is returned. A table
        // without a mapping yields `None`.
        match cx.state.mapper.map(cx.sink.connection(), &source, None) {
            Ok(mapped_table) => to_load.push((source, mapped_table)),
            Err(error) if !differs && error.stopped_table().is_some() => {
                if !cx.state.mapper.stopped().contains_key(&key) {
                    cx.state.stop(&key, &key, &error.to_string());
                }
            }
            Err(error) => return Err(error),
        }
    }

    // Drop all tables before creating any, because tables may swap names.
    for (source, _) in &to_load {
        cx.state.mapper.accept(source);
        loader::drop_stopped(cx.sink, cx.state, cx.rejects, &source.name)?;
        if let Some(table) = cx.state.tables.take(&source.name) {
            loader::drop_table(cx.sink, cx.state, cx.rejects, &table.name)?;
        }
    }

    // Mapped tables come first, because their names are fixed. The others take what is left.
    to_load.sort_by_key(|(_, mapped_table)| mapped_table.is_none());
    let reserved = cx.sink.target().reserved_names();
    let mut loaded = Vec::new();
    for (source, mapped_table) in to_load {
        let table = match mapped_table {
            Some(mapped_table) => cx.state.claim(mapped_table)?,
            None => MirrorTable::of_source(&source, cx.state.tables.names(), &reserved),
        };
        let name = table.name.clone();
        cx.state.tables.add(table);
        let Some(index) = cx.state.tables.position(&source.name) else {
            continue;
        };
        let copied = loader::load(cx, index, cx.state.version, &|counter| {
            progress(&name, counter)
        })?;
        loaded.push(LoadedTable {
            table: name,
            copied,
        });
    }

    // A new mapping may give a table another name in the mirror, although its source name stays.
    let successors = stored.iter().map(|table| (&*table.source, &*table.source));
    record_renames(cx.sink, cx.state, &stored, successors)?;

    // Store the selection of tables with the unchanged version.
    state::rebase(
        cx.sink.connection(),
        cx.state.version,
        &cx.options.selection,
    )?;
    cx.write_tables(&stored)?;
    // The `true` plans the materialized views again, because their tables may have other columns.
    cx.finish_views(true)?;
    cx.set_commit_message(&format!("mapped at version {}", cx.state.version))?;
    Ok(loaded)
}

/// Records the user's word that a table does not succeed the lost one with which it appeared.
pub(crate) fn release_suspect(cx: &mut Context, table: &str) -> Result<()> {
    if !cx.state.mapper.lineage().is_suspect(table) {
        return Ok(());
    }
    for source in cx.selected_tables(cx.state.version)? {
        if source.name.eq_ignore_ascii_case(table) {
            cx.state.mapper.trust(&source);
            cx.revise_definition();
        }
    }
    Ok(())
}

/// Returns true if the mapping of a stopped table binds. The rows that stopped it may be gone. To
/// bind is to pass DuckDB's check of names and types, which reads no rows.
pub(crate) fn can_restart(cx: &Context) -> Result<bool> {
    let may_restart = |source: &SourceTable| {
        let is_missing = cx.state.tables.position(&source.name).is_none();
        is_missing
            && cx
                .state
                .mapper
                .map(cx.sink.connection(), source, None)
                .is_ok()
    };
    let sources = cx.selected_tables(cx.state.version)?;
    Ok(sources.iter().any(may_restart))
}

/// Returns the mirror tables for the mapped tables that a commit changes, by their new lower-case
/// source names. Tables in `failed_mappings` stop, and are removed from `changes`.
pub(crate) fn map_changes(
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    rejects: &Rejects,
    changes: &mut Vec<TableChange>,
    failed_mappings: &FailedMappings,
) -> Result<HashMap<String, MirrorTable>> {
    let mut mapped_tables = HashMap::new();
    if state.mapper.mappings().is_empty() {
        return Ok(mapped_tables);
    }

    // A table that one commit drops and recreates has two changes. The drop must come first.
    changes.sort_by_key(|change| change.after.is_some());
    for change in std::mem::take(changes) {
        if let Some(after) = &change.after
            && let Some(reason) = failed_mappings.get(&after.name.to_ascii_lowercase())
        {
            let is_mapped = state.mapper.mappings().get(&after.name).is_some();
            match change.before.as_deref() {
                Some(before) => state.stop(before, &after.name, reason),
                None if is_mapped => state.stop(&after.name, &after.name, reason),
                // A new table that might reveal a concealed column does not inherit the rows of an
                // earlier table with the same name.
                None => state.mapper.set_stopped(&after.name, None, reason),
            }
            continue;
        }
        // The table has changed and its mapping has not failed, so a stopped copy of it is
        // obsolete.
        if let Some(before) = &change.before {
            loader::drop_stopped(sink, state, rejects, before)?;
        }
        changes.push(change);
    }

    for change in changes {
        let Some(after) = &change.after else { continue };
        let former = change
            .before
            .as_ref()
            .and_then(|before| state.tables.position(before));
        let former = former.map(|index| &*state.tables[index]);
        if let Some(table) = state.mapper.map(sink.connection(), after, former)? {
            mapped_tables.insert(after.name.to_ascii_lowercase(), table);
        }
        // Record the table's new columns in the lineage, now that they are known to reveal nothing.
        state.mapper.accept(after);
    }
    Ok(mapped_tables)
}

/// Starts the lineage when a mirror gets its first mapping, and clears it after the last one.
pub(crate) fn start_lineage(cx: &mut Context, at: Version) -> Result<()> {
    let has_mappings = !cx.state.mapper.mappings().is_empty();
    let has_lineage = !cx.state.mapper.lineage().is_empty();
    if has_mappings && !has_lineage {
        for table in cx.selected_tables(at)? {
            cx.state.mapper.trust(&table);
        }
    } else if has_lineage && !has_mappings {
        cx.state.mapper.clear_lineage();
    }
    Ok(())
}

/// Moves mappings for the schema changes between the versions `from` and `at`. Returns the old and
/// the new source name of each table that continues.
pub(crate) fn follow_migration(
    cx: &mut Context,
    changes: &[TableChange],
    from: Version,
    at: Version,
) -> Result<Successors> {
    let proved = proved_renames(cx, changes, from, at)?;
    let mut successors = successors_in(changes);
    successors.extend(successors_in(&proved));
    if changes.is_empty() || cx.state.mapper.mappings().is_empty() {
        return Ok(successors);
    }

    start_lineage(cx, cx.state.version)?;
    successors.extend(cx.state.mapper.move_mappings(changes, &proved, from));
    Ok(successors)
}

/// Moves mappings to the tables of a version that the mirror reaches without reading its commits.
/// `from` is the version for which the mappings hold, or `None` if the source's history lacks it.
pub(crate) fn follow_missed_migrations(
    cx: &mut Context,
    from: Option<Version>,
    at: Version,
) -> Result<Successors> {
    start_lineage(cx, at)?;
    let tables = cx.source.tables(at)?;
    let lineage = cx.state.mapper.lineage();
    let changes = lineage.changes_to(&tables, &cx.options.selection);
    let proved = match from {
        Some(from) => proved_renames(cx, &changes, from, at)?,
        None => Vec::new(),
    };

    let mut successors = successors_in(&proved);
    let after = from.unwrap_or(at);
    successors.extend(cx.state.mapper.move_mappings(&changes, &proved, after));
    Ok(successors)
}

/// Returns the renames that `changes` show as a dropped and a created table, as a merge does, or a
/// commit that stands for several.
fn proved_renames(
    cx: &Context,
    changes: &[TableChange],
    from: Version,
    at: Version,
) -> Result<Vec<TableChange>> {
    let mut dropped = Vec::new();
    let mut created = Vec::new();
    for change in changes {
        match (&change.before, &change.after) {
            (Some(name), None) => dropped.push(name.to_ascii_lowercase()),
            (None, Some(table)) => created.push(table),
            _ => {}
        }
    }
    if dropped.is_empty() || created.is_empty() || from >= at {
        return Ok(Vec::new());
    }

    let branch = &cx.sink.connection().branch;
    let mut renames = cx.source.renamed((branch, from), at)?;
    renames.retain(|rename| match (&rename.before, &rename.after) {
        (Some(name), Some(table)) => {
            dropped.contains(&name.to_ascii_lowercase()) && created.contains(&table)
        }
        _ => false,
    });
    Ok(renames)
}

/// Returns the old and the new source name of each table that exists on both sides of its change.
fn successors_in(changes: &[TableChange]) -> Successors {
    let names =
        |change: &TableChange| Some((change.before.clone()?, change.after.as_ref()?.name.clone()));
    changes.iter().filter_map(names).collect()
}

/// Keeps the tables excluded that have other names at a version which the mirror reaches without
/// reading its commits. That is known only while the source has the version `from`.
pub(crate) fn follow_missed_exclusions(cx: &mut Context, from: Version, at: Version) -> Result<()> {
    let selection = &cx.options.selection;
    if selection.exclude.is_empty() || from >= at {
        return Ok(());
    }
    let Ok(earlier) = cx.source.tables(from) else {
        return Ok(());
    };

    let tables = cx.source.tables(at)?;
    let has = |tables: &[SourceTable], name: &str| tables.iter().any(|table| table.name == name);
    let applied = (&cx.sink.connection().branch, from);
    let mut changes = cx.source.renamed(applied, at)?;
    let renamed_from = Vec::from_iter(changes.iter().filter_map(|change| change.before.clone()));
    let renamed_to = Vec::from_iter(changes.iter().filter_map(|change| change.after.clone()));
    for old in &earlier {
        if !has(&tables, &old.name) && !renamed_from.contains(&old.name) {
            changes.push(TableChange {
                before: Some(old.name.clone()),
                after: None,
            });
        }
    }
    for table in tables {
        if !has(&earlier, &table.name) && !has(&renamed_to, &table.name) {
            changes.push(TableChange {
                before: None,
                after: Some(table),
            });
        }
    }
    cx.state
        .mapper
        .follow_exclusions(selection, &earlier, &changes);
    Ok(())
}

/// Notifies the materialized views of the tables whose names in the mirror differ from `before`.
/// `successors` pairs each table's old source name with its new one.
pub(crate) fn record_renames<S: AsRef<str>>(
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    before: &Tables,
    successors: impl IntoIterator<Item = (S, S)>,
) -> Result<()> {
    for (old, new) in successors {
        // A stopped table is not in `tables`, so its name comes from its mapping.
        let target = state
            .mapper
            .mappings()
            .get(new.as_ref())
            .and_then(|mapping| mapping.target.as_deref());
        let name = |tables: &Tables, source: &str| {
            tables
                .position(source)
                .map_or(target.unwrap_or(source), |index| &tables[index].name)
                .to_string()
        };
        let from = name(before, old.as_ref());
        let to = name(&state.tables, new.as_ref());
        if from != to {
            state.views.table_renamed(sink, &from, &to)?;
        }
    }
    Ok(())
}
