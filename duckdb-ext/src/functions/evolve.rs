//! `maniac_evolve` and related functions, which control the [evolution](maniac_mirror::Evolution)
//! of a table or view.

use std::sync::Arc;
use std::time::Duration;

use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::tiers::{change_definition, commit_definition};
use maniac_mirror::{EvolutionStatus, Mirror, Pipeline, RunState, Stage};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Mapping;
use maniac_views::ViewRequest;

use super::map::{PARAMETERS, mapping_of, mapping_request};
use super::materialized_views::functions;
use crate::instance::Instance;

const COLUMNS: &[(&str, Kind)] = &[
    ("table_name", Kind::Text),
    ("state", Kind::Text),
    ("version", Kind::Integer),
    ("rows_read", Kind::Integer),
    ("kept_until", Kind::Timestamp),
    ("error", Kind::Text),
];

pub(crate) static EVOLVE: Function<Instance> = Function {
    name: "maniac_evolve",
    description: "Changes a table's mapping or a view's query in the background.",
    parameters: PARAMETERS,
    columns: COLUMNS,
    is_long: |_, _| true,
    start: evolve,
};

pub(crate) static ROLLBACK: Function<Instance> = Function {
    name: "maniac_evolve_rollback",
    description: "Cancels or reverts a change made by maniac_evolve.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Positional("table_name", Kind::Text),
    ],
    columns: COLUMNS,
    is_long: |_, _| true,
    start: roll_back,
};

pub(crate) static STATUS: Function<Instance> = Function {
    name: "maniac_evolve_status",
    description: "Reports the progress of maniac_evolve.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Named("wait", Kind::Boolean),
    ],
    columns: COLUMNS,
    is_long: |_, _| true,
    start: status,
};

pub(super) const DEFAULT_ROLLBACK_WINDOW: Duration = Duration::from_secs(3600);
/// How often `wait := true` polls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts the evolution of a view if the call has a `query`, and otherwise that of a table.
fn evolve(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    // The old table is kept this long for a rollback, and at least for a second.
    let keep = args
        .seconds("rollback_window", Duration::from_secs(1))?
        .unwrap_or(DEFAULT_ROLLBACK_WINDOW);
    let refresh = maniac_mirror::materialized::refresh_of(args.text("refresh").as_deref())?;
    let partition_by = args.texts("partition_by");
    let statuses = match args.text("query") {
        None if refresh.is_none() => {
            let (mirror, table, mapping) = mapping_request(instance, args)?;
            instance.check_undeclared(&mirror, &table, |_| false)?;
            change(&mirror, move |pipeline| {
                pipeline
                    .evolver
                    .evolve(&mut pipeline.applier, &table, mapping, keep)
            })
        }
        Some(sql) if !has_table_options(args)? => {
            let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
            let name = args.text_at(1, "the view's name")?;
            instance.check_undeclared(&mirror, &name, |_| false)?;
            let functions = functions(instance)?;
            change(&mirror, move |pipeline| {
                let request = ViewRequest {
                    name: &name,
                    sql: &sql,
                    refresh,
                    is_deferred: false,
                    partition_by: &partition_by,
                };
                pipeline
                    .evolver
                    .evolve_view(&mut pipeline.applier, &request, functions, keep)
            })
        }
        _ => Err(Error::input(
            "give query, and optionally refresh and partition_by, for a view, or the parameters of maniac_map for a table",
        )),
    };
    Ok(rows(statuses?))
}

fn roll_back(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let table = args.text_at(1, "the table's name in the source")?;
    instance.check_undeclared(&mirror, &table, |_| false)?;
    let statuses = change(&mirror, move |pipeline| {
        pipeline.evolver.roll_back(&mut pipeline.applier, &table)
    })?;
    Ok(rows(statuses))
}

/// Starts or ends an evolution, and returns the statuses as they are right afterwards.
pub(super) fn change(
    mirror: &Mirror,
    work: impl FnOnce(&mut Pipeline) -> Result<()> + Send + 'static,
) -> Result<Vec<EvolutionStatus>> {
    change_definition(mirror, || {
        mirror.with_pipeline(move |pipeline| {
            work(pipeline)?;
            Ok(statuses_of(pipeline))
        })
    })
}

fn status(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    wait_for_evolutions(&mirror, args.flag("wait")).map(rows)
}

/// With `waits`, it returns when no shadow is being built any more, or the mirror no longer
/// advances.
pub(super) fn wait_for_evolutions(mirror: &Mirror, waits: bool) -> Result<Vec<EvolutionStatus>> {
    loop {
        let statuses = mirror.with_pipeline(|pipeline| Ok(statuses_of(pipeline)))?;
        // A swap is a change of the definition, and so is not done until a tier's lake has it.
        if statuses
            .iter()
            .any(|status| status.evolution.exchanged.is_some())
        {
            commit_definition(mirror)?;
        }
        let is_running = matches!(
            mirror.report().state,
            RunState::Streaming | RunState::CatchingUp
        );
        let is_building = statuses
            .iter()
            .any(|status| status.evolution.stage == Stage::Building);
        if !waits || !is_running || !is_building {
            return Ok(statuses);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn statuses_of(pipeline: &Pipeline) -> Vec<EvolutionStatus> {
    pipeline.evolver.statuses(&pipeline.applier)
}

fn rows(statuses: Vec<EvolutionStatus>) -> Rows {
    Box::new(statuses.into_iter().map(|status| Ok(row(status))))
}

fn row(status: EvolutionStatus) -> Vec<Field> {
    let EvolutionStatus {
        evolution,
        state,
        progress,
    } = status;
    // The version is that of the shadow while it is built, and that of the swap afterwards.
    let version = match (progress, evolution.exchanged) {
        (Some((version, _)), _) => Field::Integer(version.0 as i64),
        (None, Some((version, _))) => Field::Integer(version as i64),
        (None, None) => Field::Null,
    };
    let rows_read = progress.map_or(Field::Null, |(_, rows)| Field::Integer(rows as i64));
    // A TIMESTAMP takes microseconds.
    let kept_until = evolution
        .kept_until_ms()
        .map_or(Field::Null, |ms| Field::Integer(ms.saturating_mul(1000)));
    let error = match evolution.stage {
        Stage::Failed(reason) => Field::Text(reason),
        _ => Field::Null,
    };
    vec![
        Field::text(evolution.table.as_str()),
        Field::text(state),
        version,
        rows_read,
        kept_until,
        error,
    ]
}

/// Returns true if the call has an option of a mapping that a view cannot have.
fn has_table_options(args: &Args) -> Result<bool> {
    let mut mapping = mapping_of(args)?;
    mapping.partition_by.clear();
    Ok(mapping != Mapping::default())
}
