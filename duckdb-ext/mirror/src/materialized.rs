//! Creates, plans and drops a mirror's incremental materialized views.

use std::sync::Arc;
use std::time::Duration;

use maniac_duckdb_host::parse_seconds;
use maniac_model::config::ViewConfig;
use maniac_model::error::{Error, Result};
use maniac_model::sql::Name;
use maniac_views::{ALWAYS, Functions, MaterializedView, OLD, PlannedStep, SHADOW, ViewRequest};

use crate::applier::Applier;
use crate::evolution::driver::Evolver;
use crate::execute::context::ViewPlans;

/// Parses the `refresh` option: a duration, or `always`. A duration is at least one second.
///
/// # Errors
/// Fails for any other text.
pub fn refresh_of(text: Option<&str>) -> Result<Option<Duration>> {
    match text {
        None => Ok(None),
        Some("always") => Ok(Some(ALWAYS)),
        Some(text) => Ok(Some(parse_seconds(
            "refresh",
            text,
            Duration::from_secs(1),
        )?)),
    }
}

/// Returns the request for a view of a configuration.
///
/// # Errors
/// Fails if its options are not valid.
pub fn request_of<'c>(name: &'c str, config: &'c ViewConfig) -> Result<ViewRequest<'c>> {
    let refresh = refresh_of(config.refresh.as_deref())?;
    if config.deferred && refresh == Some(ALWAYS) {
        return Err(Error::input(format!(
            "view {name}: refresh := 'always' stores no rows, so leave out deferred"
        )));
    }
    Ok(ViewRequest {
        name,
        sql: &config.query,
        refresh,
        is_deferred: config.deferred,
        partition_by: &config.partition_by,
    })
}

/// Returns how a query would be maintained as a view, without creating one.
pub fn plan(applier: &mut Applier, sql: &str, functions: Arc<Functions>) -> Vec<PlannedStep> {
    let cx = applier.context();
    cx.state.views.set_functions(functions);
    cx.state
        .views
        .explain(cx.sink.connection(), &cx.state.tables, sql)
}

/// Creates a view or replaces its query. Does nothing if the same view exists.
///
/// # Errors
/// Returns `Input` if the name is taken, the view is evolving, or the query is not supported.
/// Returns DuckDB's error if the view cannot be computed.
pub fn create(
    applier: &mut Applier,
    request: &ViewRequest<'_>,
    functions: Arc<Functions>,
) -> Result<MaterializedView> {
    let name = request.name;
    applier.reconcile()?;
    applier.context().state.views.set_functions(functions);
    if !applier.state().views.is_current(applier.sink(), request) {
        Evolver::check_not_evolving(applier, name)?;
        let schema = applier.connection().target.display_name();
        // Evolutions name their tables with these prefixes. A view's own name is free for its
        // replacement.
        let is_reserved = name.starts_with(SHADOW) || name.starts_with(OLD);
        if is_reserved
            || (!applier.state().views.contains(name)
                && !applier.context().state.tables.names().is_free(name))
        {
            return Err(Error::input(format!(
                "{schema} has a table {name} already: choose another name for the view"
            )));
        }

        let plan =
            applier
                .state()
                .views
                .plan(applier.connection(), &applier.state().tables, request)?;
        let cx = applier.context();
        // A view of SQLite that could not be translated has left a placeholder, whose name this
        // view may take.
        cx.source_views.drop_placeholder(cx.sink, cx.state, name);
        applier.change_views(&format!("view {name} made"), Some(name), |cx| {
            cx.state.views.add(&mut *cx.sink, request, plan.clone())?;
            // Compute the view's rows.
            cx.finish_views(ViewPlans::Keep)?;
            Ok(())
        })?;
        let state = applier.context().state;
        state.views.reserve_names(&mut state.tables);
    }

    let created = applier
        .materialized_views()
        .into_iter()
        .find(|view| view.name == name);
    created.ok_or_else(|| Error::input(format!("view {name} was not made")))
}

/// Makes the refresh of a view due now. Returns the view, and true if a refresh will follow.
///
/// # Errors
/// Fails if the view does not exist.
pub fn request_refresh(applier: &mut Applier, name: &str) -> Result<(MaterializedView, bool)> {
    applier.check_not_standby()?;
    applier.reconcile()?;
    let is_due = applier.context().state.views.request_refresh(name);
    let view = applier
        .materialized_views()
        .into_iter()
        .find(|view| view.name == name);
    Ok((view.ok_or_else(|| not_found(applier, name))?, is_due))
}

/// Drops a view.
///
/// # Errors
/// Returns `Input` if the view does not exist or is evolving, or the error of the transaction.
pub fn remove(applier: &mut Applier, name: &str) -> Result<()> {
    applier.reconcile()?;
    Evolver::check_not_evolving(applier, name)?;
    let existed = applier.change_views(&format!("view {name} dropped"), Some(name), |cx| {
        cx.state.views.remove(&mut *cx.sink, name)
    })?;
    if !existed {
        return Err(not_found(applier, name));
    }
    applier.context().state.tables.names().release(name);
    Ok(())
}

fn not_found(applier: &Applier, name: &str) -> Error {
    let names: Vec<Name> = applier
        .materialized_views()
        .into_iter()
        .map(|view| view.name)
        .collect();
    let names = if names.is_empty() {
        "none".to_string()
    } else {
        Name::join(&names, ", ")
    };
    let schema = applier.connection().target.display_name();
    Error::not_found(format!(
        "{schema} has no view {name} made by maniac_view (there are: {names})"
    ))
}
