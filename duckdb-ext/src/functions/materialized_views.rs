//! `maniac_view` and related functions, which manage materialized views.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::tiers::{change_definition, commit_definition};
use maniac_mirror::{Mirror, RunState};
use maniac_model::config::ViewConfig;
use maniac_model::error::{Error, Result};
use maniac_model::sql::Name;
use maniac_views::{Functions, MaterializedView, PlannedStep};

use crate::instance::Instance;

pub(crate) static VIEW: Function<Instance> = Function {
    name: "maniac_view",
    description: "Creates or replaces a materialized view.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Positional("name", Kind::Text),
        Parameter::Positional("query", Kind::Text),
        Parameter::Named("refresh", Kind::Duration),
        Parameter::Named("deferred", Kind::Boolean),
        Parameter::Named("partition_by", Kind::Texts),
    ],
    columns: &[
        ("view", Kind::Text),
        ("class", Kind::Text),
        ("reason", Kind::Text),
        ("rows", Kind::Integer),
    ],
    is_long: |_, _| true,
    start: view,
};

pub(crate) static VIEW_PLAN: Function<Instance> = Function {
    name: "maniac_view_plan",
    description: "Explains how a query would be maintained as a materialized view.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Positional("query", Kind::Text),
    ],
    columns: &[
        ("step", Kind::Integer),
        ("class", Kind::Text),
        ("cost", Kind::Text),
        ("reason", Kind::Text),
        ("query", Kind::Text),
        ("runs", Kind::Text),
        ("statement", Kind::Text),
    ],
    is_long: |_, _| true,
    start: plan,
};

pub(crate) static VIEW_CHECK: Function<Instance> = Function {
    name: "maniac_view_check",
    description: "Recomputes materialized views and counts the rows that differ.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Named("view", Kind::Text),
    ],
    columns: &[
        ("view", Kind::Text),
        ("rows", Kind::Integer),
        ("missing", Kind::Integer),
        ("extra", Kind::Integer),
    ],
    is_long: |_, _| true,
    start: check,
};

pub(crate) static VIEW_DROP: Function<Instance> = Function {
    name: "maniac_view_drop",
    description: "Drops a materialized view.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Positional("name", Kind::Text),
    ],
    columns: &[("view", Kind::Text)],
    is_long: |_, _| true,
    start: drop_view,
};

pub(crate) static VIEW_REFRESH: Function<Instance> = Function {
    name: "maniac_view_refresh",
    description: "Brings a refreshed or deferred view up to date, and waits for it.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Positional("name", Kind::Text),
    ],
    columns: &[("view", Kind::Text)],
    is_long: |_, _| true,
    start: refresh,
};

const MIRROR: &str = "the mirror's name";
const VIEW_NAME: &str = "the view's name";
const QUERY: &str = "the view's query";

/// Reads the catalog of DuckDB's functions, with which the query of a view is planned.
pub(crate) fn functions(instance: &Instance) -> Result<Arc<Functions>> {
    // Listing the functions reads all catalogs, which is safe only while no mirror is in a
    // transaction.
    instance
        .sessions
        .lease()?
        .with_writers_paused(Functions::read)
        .map(Arc::new)
}

fn view(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let name = args.text_at(1, VIEW_NAME)?;
    let sql = args.text_at(2, QUERY)?;
    let is_new = !mirror
        .report()
        .materialized_views
        .iter()
        .any(|view| view.name == name);
    let config = ViewConfig {
        query: sql,
        refresh: args.text("refresh"),
        deferred: args.flag("deferred"),
        partition_by: args.texts("partition_by"),
    };
    instance.check_undeclared(&mirror, &name, |file| file.view(&name) == Some(&config))?;

    let view = change_definition(&mirror, || make_view(instance, &mirror, &name, &config))?;
    let view = wait_while(&mirror, view, |view| view.is_awaiting_rows)?;
    if !view.is_live {
        // Do not leave a new view behind that could not be computed.
        if is_new {
            mirror
                .with_applier(move |applier| maniac_mirror::materialized::remove(applier, &name))?;
            commit_definition(&mirror)?;
        }
        return Err(Error::input(format!("view {}: {}", view.name, view.reason)));
    }

    // The mirror is not running, so the deferred view has no rows to count yet.
    let rows = if view.is_awaiting_rows {
        Field::Null
    } else {
        let _lake = mirror.lake_lock.as_ref().map(|lake_lock| lake_lock.lock());
        Field::Integer(
            instance
                .sessions
                .lease()?
                .count(&mirror.target.table(&view.name))? as i64,
        )
    };
    let class = Field::optional(view.class.map(|class| class.name()));
    let row = vec![
        Field::text(view.name),
        class,
        Field::text(view.reason),
        rows,
    ];
    Ok(Box::new(std::iter::once(Ok(row))))
}

fn refresh(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let name = args.text_at(1, VIEW_NAME)?;
    let requested_at = Instant::now();
    let (view, will_refresh) = mirror.with_applier(move |applier| {
        maniac_mirror::materialized::request_refresh(applier, &name)
    })?;
    let is_pending = |view: &MaterializedView| {
        will_refresh && view.is_live && view.computed_at < Some(requested_at)
    };
    let view = wait_while(&mirror, view, is_pending)?;
    if !view.is_live {
        return Err(Error::input(format!(
            "view {} has stopped: {}",
            view.name, view.reason
        )));
    }
    if is_pending(&view) {
        return Err(Error::input(format!(
            "view {} cannot be refreshed, because mirror {} is not running: see maniac_status()",
            view.name, mirror.name
        )));
    }
    Ok(Box::new(std::iter::once(Ok(vec![Field::text(view.name)]))))
}

/// Returns the status of a view once it is no longer pending, or once the mirror is not running.
fn wait_while(
    mirror: &Mirror,
    mut view: MaterializedView,
    is_pending: impl Fn(&MaterializedView) -> bool,
) -> Result<MaterializedView> {
    const POLL_INTERVAL: Duration = Duration::from_millis(10);
    if is_pending(&view) {
        // The report shows the effect of a command by the time that the next one runs.
        mirror.with_applier(|_| Ok(()))?;
    }
    while is_pending(&view)
        && matches!(
            mirror.report().state,
            RunState::Streaming | RunState::CatchingUp
        )
    {
        std::thread::sleep(POLL_INTERVAL);
        let current = mirror
            .report()
            .materialized_views
            .into_iter()
            .find(|other| other.name == view.name);
        view =
            current.ok_or_else(|| Error::not_found(format!("view {} was dropped", view.name)))?;
    }
    Ok(view)
}

/// Creates or replaces a view. Does nothing if its definition is unchanged.
pub(crate) fn make_view(
    instance: &Instance,
    mirror: &Mirror,
    name: &str,
    config: &ViewConfig,
) -> Result<MaterializedView> {
    let name = name.to_string();
    let config = config.clone();
    let functions = functions(instance)?;
    mirror.with_applier(move |applier| {
        let request = maniac_mirror::materialized::request_of(&name, &config)?;
        maniac_mirror::materialized::create(applier, &request, functions)
    })
}

fn plan(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let sql = args.text_at(1, QUERY)?;
    let functions = functions(instance)?;
    let planned = mirror.with_applier(move |applier| {
        Ok(maniac_mirror::materialized::plan(applier, &sql, functions))
    })?;

    // Each step has a row for each of its statements, or one row if it has none.
    let mut rows = Vec::new();
    for (step, number) in planned.into_iter().zip(1..) {
        let PlannedStep {
            class,
            cost,
            reason,
            query,
            statements,
        } = step;
        let mut statements: Vec<_> = statements
            .into_iter()
            .map(|(runs, sql)| (Some(runs), Some(sql)))
            .collect();
        if statements.is_empty() {
            statements.push((None, None));
        }
        rows.extend(statements.into_iter().map(|(runs, statement)| {
            vec![
                Field::Integer(number),
                // A step without a class is one that cannot be maintained.
                Field::text(class.map_or("refused", |class| class.name())),
                Field::optional(cost.map(|cost| cost.name())),
                Field::text(reason.clone()),
                Field::optional(query.clone()),
                Field::optional(runs),
                Field::optional(statement),
            ]
        }));
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

/// Recomputes views and compares the results with their stored rows.
fn check(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let requested = args.text("view");
    let views: Vec<_> = mirror
        .report()
        .materialized_views
        .into_iter()
        .filter(|view| view.is_live && !view.is_awaiting_rows)
        .collect();
    let is_chosen = |name: &Name| requested.as_ref().is_none_or(|requested| requested == name);
    if let Some(name) = &requested
        && !views.iter().any(|view| is_chosen(&view.name))
    {
        return Err(Error::not_found(format!(
            "mirror {} maintains no view {name}: see maniac_views()",
            mirror.name
        )));
    }

    let mut rows = Vec::new();
    for view in views.iter().filter(|view| is_chosen(&view.name)) {
        let _lake = mirror.lake_lock.as_ref().map(|lake_lock| lake_lock.lock());
        // The counts are the stored rows, the query's rows that they lack, and those that they have
        // in excess.
        let counts = view
            .compare(&*instance.sessions.lease()?, &mirror.target)
            .map_err(|error| {
                Error::with_kind(
                    error.kind(),
                    format!(
                        "cannot check view {}: {}. Check the others with view := '...'",
                        view.name,
                        error.summary()
                    ),
                )
            })?;
        rows.push(
            std::iter::once(Field::text(view.name.clone()))
                .chain(counts.map(Field::Integer))
                .collect(),
        );
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

fn drop_view(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let name = args.text_at(1, VIEW_NAME)?;
    instance.check_undeclared(&mirror, &name, |_| false)?;
    let view_name = Name::from(&name);
    // The worker may be computing this very view, so interrupt that instead of waiting for it.
    let remove =
        || mirror.with_applier(move |applier| maniac_mirror::materialized::remove(applier, &name));
    change_definition(&mirror, || mirror.interrupting_view(&view_name, remove))?;
    Ok(Box::new(std::iter::once(Ok(vec![Field::text(view_name)]))))
}
