//! Lets the file of a served mirror decide the mappings and the views that it declares.

use std::sync::Arc;

use maniac_mirror::call::ConfigFile;
use maniac_mirror::materialized::request_of;
use maniac_mirror::tiers::change_definition;
use maniac_mirror::{Evolver, Mirror, Stage};
use maniac_model::config::{Config, Document, ViewConfig};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Mapping;
use maniac_model::sql::Name;
use maniac_views::{ALWAYS, MaterializedView};

use super::evolve::{DEFAULT_ROLLBACK_WINDOW, change, wait_for_evolutions};
use super::map::{replace_mapping, wait_for_schema};
use super::materialized_views::{functions, make_view};
use crate::instance::{Declaration, Instance};

/// Records a mirror's file, after applying it online if the mirror runs. Returns false, and does
/// neither, if the mirror is a standby whose lake has another definition.
pub(crate) fn declare(
    instance: &Arc<Instance>,
    name: Name,
    path: String,
    text: &str,
) -> Result<bool> {
    let mut file = ConfigFile::parse(Document::open(text)?)?;
    if let Ok(mirror) = instance.mirror(&name) {
        file.check(&instance.sessions.lease()?, &*mirror.source)?;
        wait_for_schema(&mirror, mirror.source.head()?);
        if mirror.is_writer() {
            apply(instance, &mirror, &file)?;
        } else if !has_all(&mirror, &file.config)? {
            return Ok(false);
        }
    }
    *instance.declaration.lock() = Some(Arc::new(Declaration {
        mirror: name,
        path,
        config: file.config,
    }));
    Ok(true)
}

/// Cancels the unfinished evolutions of what `config` declares, which an earlier file has started.
pub(crate) fn cancel_evolutions(mirror: &Mirror, config: &Config) -> Result<()> {
    let statuses =
        mirror.with_pipeline(|pipeline| Ok(pipeline.evolver.statuses(&pipeline.applier)))?;
    for status in statuses {
        let table = status.evolution.table;
        if status.evolution.stage == Stage::Building && config.declares(&table) {
            change(mirror, move |pipeline| {
                if Evolver::check_not_evolving(&pipeline.applier, &table).is_ok() {
                    return Ok(());
                }
                pipeline.evolver.roll_back(&mut pipeline.applier, &table)
            })?;
        }
    }
    Ok(())
}

/// Changes one table or view after the other, and waits for each.
fn apply(instance: &Instance, mirror: &Arc<Mirror>, file: &ConfigFile) -> Result<()> {
    let config = &file.config;
    cancel_evolutions(mirror, config)?;
    let changed = config.tables.iter();
    let changed =
        Vec::from_iter(changed.filter(|(table, mapping)| !has_mapping(mirror, table, mapping)));

    // A view may have to give up a column before a mapping removes it. One that needs a new column
    // fails here, and is changed below.
    for (name, view) in &config.views.0 {
        if !changed.is_empty() && current_view(mirror, name).is_some() {
            drop(apply_view(instance, mirror, name, view));
        }
    }
    for (table, mapping) in changed {
        apply_mapping(mirror, table.into(), mapping).map_err(|error| file.locate(error))?;
    }
    for (name, view) in &config.views.0 {
        apply_view(instance, mirror, name, view).map_err(|error| match error {
            Error::Input(message) => file.document.error_at(&format!("views.{name}"), &message),
            error => error,
        })?;
    }
    Ok(())
}

fn apply_mapping(mirror: &Arc<Mirror>, table: Name, mapping: &Mapping) -> Result<()> {
    let mapping = mapping.clone();
    // A table that has stopped has no rows to keep available.
    if mirror.report().stopped.contains_key(&table) {
        return replace_mapping(mirror, table, mapping).map(drop);
    }
    let name = table.clone();
    change(mirror, move |pipeline| {
        let applier = &mut pipeline.applier;
        (pipeline.evolver).evolve(applier, &name, mapping, DEFAULT_ROLLBACK_WINDOW)
    })?;
    wait_for_swap(mirror, &table)
}

fn apply_view(instance: &Instance, mirror: &Mirror, name: &str, view: &ViewConfig) -> Result<()> {
    let request = request_of(name, view)?;
    let current = current_view(mirror, name);
    if current
        .as_ref()
        .is_some_and(|current| current.is_defined_by(&request))
    {
        return Ok(());
    }
    // An evolution replaces rows that the mirror's own transactions keep, and retains partitions.
    let can_evolve = current.is_some_and(|current| {
        let is_maintained = !current.is_deferred && current.refresh != Some(ALWAYS);
        let will_be = !request.is_deferred && request.refresh != Some(ALWAYS);
        let loses_partitions = view.partition_by.is_empty() && !current.partition_by.is_empty();
        current.is_live && is_maintained && will_be && !loses_partitions
    });
    if !can_evolve {
        return change_definition(mirror, || make_view(instance, mirror, name, view)).map(drop);
    }

    let functions = functions(instance)?;
    let owned_name = name.to_owned();
    let view = view.clone();
    change(mirror, move |pipeline| {
        let request = request_of(&owned_name, &view)?;
        let applier = &mut pipeline.applier;
        (pipeline.evolver).evolve_view(applier, &request, functions, DEFAULT_ROLLBACK_WINDOW)
    })?;
    wait_for_swap(mirror, name)
}

/// Fails unless the evolution of a table or a view succeeds. That of a mirror which has paused or
/// failed ends later.
fn wait_for_swap(mirror: &Mirror, name: &str) -> Result<()> {
    for status in wait_for_evolutions(mirror, true)? {
        if let Stage::Failed(reason) = status.evolution.stage
            && status.evolution.table == name
        {
            return Err(Error::input(format!("{name} cannot be changed: {reason}")));
        }
    }
    // The report shows the effect of a command by the time that the next one runs.
    mirror.with_applier(|_| Ok(()))
}

fn has_all(mirror: &Mirror, config: &Config) -> Result<bool> {
    for (name, view) in &config.views.0 {
        let request = request_of(name, view)?;
        if !current_view(mirror, name).is_some_and(|current| current.is_defined_by(&request)) {
            return Ok(false);
        }
    }
    let mut tables = config.tables.iter();
    Ok(tables.all(|(table, mapping)| has_mapping(mirror, table, mapping)))
}

fn has_mapping(mirror: &Mirror, table: &str, mapping: &Mapping) -> bool {
    let mappings = mirror.report().mappings;
    mappings.get(table).unwrap_or(&Mapping::default()) == mapping
}

fn current_view(mirror: &Mirror, name: &str) -> Option<MaterializedView> {
    let mut views = mirror.report().materialized_views.into_iter();
    views.find(|view| view.name == name)
}
