//! Puts an error view in the place of each stopped table, and removes it when the table restarts.
//!
//! ```text
//!   running    orders (table)
//!   stopped    orders (view that raises the reason)    _maniac_stopped_orders (table)
//! ```
//!
//! A lake's table is renamed in both directions, so it keeps its id and its change feed. A plan
//! knows nothing of this, and names a stopped table as if it were in its place.

use maniac_base::{Version, checksum};
use maniac_model::error::Result;
use maniac_model::schema::Step;
use maniac_model::source::SourceTable;
use maniac_model::sql::{Name, sql};
use maniac_sink::{Connection, OldRows, Operation};

use super::context::Context;
use crate::convert::expressions::form;
use crate::plan::SchemaStep;
use crate::state::stopped::{ErrorView, StopCause, StoppedTable};

const ROWS_PREFIX: &str = "_maniac_stopped_";

/// Removes the views of the tables that the state no longer has as stopped, or that `steps` change.
/// Call it before those steps.
pub(crate) fn remove_obsolete(cx: &mut Context, steps: &[SchemaStep]) -> Result<()> {
    for (name, view) in cx.state.mapper.error_views().clone() {
        let mut stopped = cx.state.mapper.stopped().values();
        let is_stopped = stopped.any(|stopped| stopped.table.as_ref() == Some(&name));
        let changes_it =
            |step: &SchemaStep| matches!(step, SchemaStep::Table(step) if *step.table() == name);
        if is_stopped && !steps.iter().any(changes_it) {
            continue;
        }

        cx.state.mapper.error_views_mut().remove(&name);
        cx.sink.connection().drop_error_view(&name)?;
        let Some(rows) = view.rows else { continue };
        cx.state.tables.names().release(&rows);
        let connection = cx.sink.connection();
        let keeps_id = connection.target.is_lake();
        if keeps_id && connection.has_table(&rows) && !connection.has_table(&name) {
            rename(cx, &rows, &name)?;
        } else {
            cx.sink.execute(Operation::Drop(&rows, OldRows::Valid))?;
        }
    }
    Ok(())
}

/// Gives each stopped table a view with its present reason. Call it after all tables have been
/// written, at the version `at`.
pub(super) fn create_missing(cx: &mut Context, at: Version) -> Result<()> {
    for (source, stopped) in cx.state.mapper.stopped().clone() {
        let message = message(cx, &stopped.cause);
        let digest = checksum(message.as_bytes());
        let views = cx.state.mapper.error_views();
        let existing = stopped.table.as_ref().and_then(|name| views.get(name));
        let existing = existing.cloned();
        if existing.as_ref().is_some_and(|view| view.message == digest) {
            continue;
        }

        let mut definitions = cx.source.tables(at)?.into_iter();
        let definition = definitions.find(|table| table.name == source);
        let Some(name) = name_for(cx, &stopped, definition.as_ref()) else {
            continue;
        };
        let rows = match existing {
            Some(view) => {
                cx.sink.connection().drop_error_view(&name)?;
                view.rows
            }
            None => set_rows_aside(cx, &name)?,
        };
        let columns = match (&rows, &definition) {
            (Some(rows), _) if exists(cx, rows) => {
                cx.sink.target().describe(cx.sink.session(), rows)?
            }
            (_, Some(definition)) => planned_columns(cx, definition),
            _ => Vec::new(),
        };
        let connection = cx.sink.connection();
        cx.source_views.drop_conflicting_view(connection, &name)?;
        connection.create_error_view(&name, &columns, &message)?;

        let view = ErrorView {
            rows,
            message: digest,
        };
        cx.state.mapper.error_views_mut().insert(name, view);
    }
    Ok(())
}

/// Returns the error that a reader gets. Anyone may read a lake's views, so those have no values.
fn message(cx: &Context, cause: &StopCause) -> String {
    let reason = if cx.sink.target().is_lake() {
        &cause.reason
    } else {
        cause.with_values()
    };
    let remedy = match cause.row {
        Some(_) => "",
        None => ". Correct its mapping, with maniac_map or in the configuration",
    };
    let mirror = &cx.sink.target().schema;
    format!("maniac: {mirror}: a table has stopped, and lacks later commits: {reason}{remedy}")
}

/// Returns a stopped table's name in the mirror. One that was never loaded takes the name that it
/// would have, unless that is in use.
fn name_for(
    cx: &mut Context,
    stopped: &StoppedTable,
    definition: Option<&SourceTable>,
) -> Option<Name> {
    if stopped.table.is_some() {
        return stopped.table.clone();
    }
    let source = &definition?.name;
    let mapping = cx.state.mapper.mapping_of(source);
    let name = Name::from(mapping.target.as_deref().unwrap_or(source));
    if !cx.state.tables.names().is_free(&name) || exists(cx, &name) {
        return None;
    }
    cx.state.tables.names().keep(&name);
    cx.state.mapper.name_stopped(source, name.clone());
    Some(name)
}

/// Returns true for a table, and for a view over a table's parts.
fn exists(cx: &Context, name: &Name) -> bool {
    cx.sink.storage(name).is_composite || cx.sink.connection().has_table(name)
}

/// Frees the name of a table. Returns the name that its rows have then, if the table exists.
fn set_rows_aside(cx: &mut Context, name: &Name) -> Result<Option<Name>> {
    if !exists(cx, name) {
        return Ok(None);
    }
    let rows = cx
        .state
        .tables
        .names()
        .claim(&format!("{ROWS_PREFIX}{name}"));
    let storage = cx.sink.storage(name);
    let Connection {
        session, target, ..
    } = cx.sink.connection();
    // DuckDB cannot rename an overlay, or a native table on which a user has made an index.
    let may_have_index = target.is_native() && !storage.is_composite;
    if storage.can_alter && !may_have_index {
        rename(cx, name, &rows)?;
        return Ok(Some(rows));
    }
    let copy = sql!(
        "CREATE TABLE {} AS FROM {}",
        target.table(&rows),
        target.table(name)
    );
    let bulk = session.activity().bulk_work();
    session.run(&copy)?;
    drop(bulk);
    cx.sink.execute(Operation::Drop(name, OldRows::Valid))?;
    Ok(Some(rows))
}

fn rename(cx: &mut Context, from: &Name, to: &Name) -> Result<()> {
    cx.sink.execute(Operation::Alter(&Step::RenameTable {
        from: from.clone(),
        to: to.clone(),
    }))
}

/// Returns the columns that a table would have, or none if its mapping does not fit or holds it back.
fn planned_columns(cx: &Context, source: &SourceTable) -> Vec<(Name, String)> {
    let mapper = &cx.state.mapper;
    let held_back = mapper.lineage().held_back(mapper.mappings(), &source.name);
    if held_back.is_some() {
        return Vec::new();
    }
    let target = cx.sink.target();
    let mapping = mapper.applied_mapping(&source.name);
    let table = match form(cx.sink.session(), target, mapping, source, None) {
        Ok(Some(mapped)) => mapped,
        Ok(None) => target.define(source, &mut Default::default()),
        Err(_) => return Vec::new(),
    };
    let columns = table.output_columns().into_iter();
    columns
        .map(|(name, data_type)| (name.clone(), data_type.into()))
        .collect()
}
