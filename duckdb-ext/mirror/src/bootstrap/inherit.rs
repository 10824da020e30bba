//! Passes a mirror's definition and histories on to the mirror that succeeds it.
//!
//! The *definition* is what cannot be derived from the source: the mappings, the materialized views
//! and the lineage.
//!
//! - A *predecessor* is a mirror with the same name and branch in another database, whose mappings,
//!   views and histories a new mirror inherits.
//! - A *history* is a table that keeps the earlier or deleted rows of a mapped table.
//! - A *gap* is a range of versions of which a history has only the net change.
//! - The *lineage* records the columns and former names of the source's tables, so that mappings
//!   follow migrations and concealed columns stay concealed.
//! - A *tiered* mirror consists of two mirrors: the *lake tier* has all rows in a DuckLake, and the
//!   *hot tier* has the recent rows and changes in native DuckDB tables.

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::schema::BACKUP_TABLE;
use maniac_sink::{Connection, Sink};
use maniac_views::{Functions, MaterializedViews, ViewDefinitions};

use crate::apply::applier::Applier;
use crate::apply::context::Context;
use crate::apply::history;
use crate::apply::loader::LoadObserver;
use crate::apply::mapper::Mapper;
use crate::apply::state::MirrorState;
use crate::bootstrap::resume;
use crate::predecessor::{Definition, Predecessor};

/// Gives a new mirror its predecessor's views and, with `takes_mappings`, its mappings. Returns
/// the version of the initial load, which is `start` unless the histories need another one.
pub(crate) fn definition(
    sink: &dyn Sink,
    state: &mut MirrorState,
    definition: &Definition,
    takes_mappings: bool,
    is_lake_tier: bool,
    start: Version,
) -> Result<Version> {
    if takes_mappings {
        *state.mapper.mappings_mut() = if is_lake_tier {
            definition.mappings.without_histories()
        } else {
            definition.mappings.clone()
        };
        state.mapper.set_lineage(definition.lineage.clone());
    }
    // In a tiered mirror, the hot tier inherits the views and the histories.
    if is_lake_tier {
        return Ok(start);
    }
    inherit_views(sink, state, &definition.views)?;

    let source = &sink.connection().source;
    let version = Version(definition.version);
    if state.mapper.has_histories() {
        state.mapper.gaps_mut().clone_from(&definition.gaps);
        // The histories continue from the predecessor's version, whose commits a replica may have
        // to download.
        if !source.is_cached(version) {
            source.fetch_history()?;
        }
    }
    let tables = match source.tables(version) {
        Ok(tables) if source.head().is_ok_and(|head| version <= head) => tables,
        // The source cannot provide the predecessor's version, so the histories get a gap.
        _ => {
            state.mapper.add_gaps(version, start);
            return Ok(start);
        }
    };

    let has_same_schema = tables == source.tables(start)?;
    if state.mapper.has_histories() {
        state
            .mapper
            .set_history_start(definition.version, definition.resynced_ms);
    }
    // If the predecessor is behind, starting at its version lets the histories record each commit
    // since, provided that the mappings fit that version. If it is ahead, its definition may not
    // fit an earlier schema.
    let needs_predecessors_version = if version < start {
        state.mapper.has_histories() && (takes_mappings || has_same_schema)
    } else {
        !has_same_schema
    };
    let start = if needs_predecessors_version {
        version
    } else {
        start
    };
    state.mapper.add_gaps(version, start);
    Ok(start)
}

/// Fails if the mirror has moved to another database, and has excluded a column there.
pub(crate) fn check_not_superseded(
    connection: &Connection,
    mapper: &Mapper,
    version: Version,
) -> Result<()> {
    let Connection {
        session,
        target,
        branch,
        ..
    } = connection;
    let Some(other) = Predecessor::find(session, target, branch)? else {
        return Ok(());
    };
    let definition = &other.definition;
    // A mirror that is behind this one has not superseded it.
    if definition.version < version.0 {
        return Ok(());
    }
    // `revealed` finds a column that the other mirror conceals and this one would show.
    let Some(column) = definition
        .lineage
        .revealed(&definition.mappings, mapper.mappings())
    else {
        return Ok(());
    };
    Err(Error::input(format!(
        "{} excludes {column}, which {} would show: give the mappings with config := ..., or drop the schema \
         that is out of date",
        other.target.display_name(),
        target.display_name()
    )))
}

fn inherit_views(sink: &dyn Sink, state: &mut MirrorState, views: &ViewDefinitions) -> Result<()> {
    // The views are planned with DuckDB's functions, whose listing reads all catalogs and so must
    // pause the mirrors.
    if !views.is_empty() {
        let functions = sink.session().with_writers_paused(Functions::read)?;
        state.views = MaterializedViews::inherited(views.clone(), Arc::new(functions));
    }
    Ok(())
}

/// Copies the predecessor's histories in the transaction of the initial load.
pub(crate) fn histories(
    sink: &mut dyn Sink,
    mapper: &Mapper,
    Predecessor {
        target, definition, ..
    }: &Predecessor,
) -> Result<()> {
    for (table, history) in definition.histories(sink.session(), target) {
        // Under another mapping, the history might hold columns that are excluded now, so copy it
        // only if the same columns are chosen.
        let former = definition.mappings.get(table);
        let is_continued = mapper.mappings().iter().any(|(_, mapping)| {
            mapping.history() == Ok(Some(history.clone()))
                && Some(mapping.chosen()) == former.map(|former| former.chosen())
        });
        if is_continued {
            history::copy_from(sink, target, &history, None)?;
        }
    }
    Ok(())
}

/// In a lake that is no longer attached as a tier, continues the hot tier's histories and views.
/// The lake has a backup of them. Without one, this does nothing.
pub(crate) fn adopt_backup(applier: &mut Applier, progress: LoadObserver) -> Result<()> {
    let Context { sink, state, .. } = applier.context();
    let Some(backup) = Definition::backup(sink.session(), sink.target())? else {
        return Ok(());
    };
    // The backed-up histories already contain the changes up to the backup's version.
    state
        .mapper
        .set_history_start(backup.version, state.mapper.resynced_ms());
    resume::configure_ahead(applier, backup.mappings, progress)?;

    let cx = &mut applier.context();
    // Replace the lake's own views with those of the hot tier, and drop the backup's record.
    let lake_views = std::mem::take(&mut cx.state.views);
    inherit_views(cx.sink, cx.state, &backup.views)?;
    cx.state.views.reserve_names(&mut cx.state.tables);
    // The empty name singles out no view, so the change is retried if any view fails.
    applier.change_views("hot tier adopted", "", |cx| {
        lake_views.clone().clear(&mut *cx.sink)?;
        cx.sink.drop_table(BACKUP_TABLE, true)?;
        cx.state.views.create_catalog(&mut *cx.sink)?;
        if lake_views.tables().is_empty() {
            Ok(())
        } else {
            cx.state.views.write(&mut *cx.sink)
        }
    })
}
