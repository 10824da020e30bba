//! `maniac_evolve` and related functions, which migrate a table or view while its mirror runs.

use std::sync::Arc;
use std::time::Duration;

use super::map::{PARAMETERS, mapping_of, mapping_request};
use super::materialized_views::{functions, refresh_of};
use crate::instance::Instance;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::{EvolutionStatus, MirrorState, Pipeline, Stage};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Mapping;
use maniac_views::ViewRequest;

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

const DEFAULT_ROLLBACK_WINDOW: Duration = Duration::from_secs(3600);
/// How often `wait := true` polls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn evolve(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let keep = args
        .seconds("rollback_window", Duration::from_secs(1))?
        .unwrap_or(DEFAULT_ROLLBACK_WINDOW);
    let refresh = refresh_of(args.text("refresh").as_deref())?;
    let partition_by = args.texts("partition_by");
    let evolving = match args.text("query") {
        None if refresh.is_none() => {
            let (mirror, table, mapping) = mapping_request(instance, args)?;
            mirror.with_pipeline(
                move |Pipeline {
                          applier, migration, ..
                      }| {
                    migration
                        .evolve(applier, &table, mapping, keep)
                        .map(|()| migration.statuses(applier))
                },
            )
        }
        Some(sql) if !has_table_options(args)? => {
            let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
            let name = args.text_at(1, "the view's name")?;
            let functions = functions(instance)?;
            mirror.with_pipeline(
                move |Pipeline {
                          applier, migration, ..
                      }| {
                    migration.evolve_view(
                        applier,
                        &ViewRequest {
                            name: &name,
                            sql: &sql,
                            refresh,
                            is_deferred: false,
                            partition_by: &partition_by,
                        },
                        functions,
                        keep,
                    )?;
                    Ok(migration.statuses(applier))
                },
            )
        }
        _ => Err(Error::input(
            "give query, and optionally refresh and partition_by, for a view, or the parameters of maniac_map for a table",
        )),
    };
    evolving.map(rows)
}

fn roll_back(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let table = args.text_at(1, "the table's name in the source")?;
    mirror
        .with_pipeline(
            move |Pipeline {
                      applier, migration, ..
                  }| {
                migration
                    .roll_back(applier, &table)
                    .map(|()| migration.statuses(applier))
            },
        )
        .map(rows)
}

fn status(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    loop {
        let all = mirror.with_pipeline(
            |Pipeline {
                 applier, migration, ..
             }| Ok(migration.statuses(applier)),
        )?;
        let is_running = matches!(
            mirror.report().state,
            MirrorState::Streaming | MirrorState::CatchingUp
        );
        if !args.flag("wait")
            || !is_running
            || all.iter().all(|one| one.evolution.stage != Stage::Building)
        {
            return Ok(rows(all));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn rows(all: Vec<EvolutionStatus>) -> Rows {
    let count =
        |count: Option<u64>| count.map_or(Field::Null, |count| Field::Integer(count as i64));
    Box::new(all.into_iter().map(
        move |EvolutionStatus {
                  evolution,
                  state,
                  progress,
              }| {
            Ok(vec![
                Field::text(&evolution.table),
                Field::text(state),
                count(
                    progress
                        .map(|(version, _)| version.0)
                        .or(evolution.exchanged.map(|(version, _)| version)),
                ),
                count(progress.map(|(_, rows)| rows)),
                evolution
                    .kept_until_ms()
                    .map_or(Field::Null, |ms| Field::Integer(ms.saturating_mul(1000))),
                if let Stage::Failed(reason) = evolution.stage {
                    Field::Text(reason)
                } else {
                    Field::Null
                },
            ])
        },
    ))
}

/// Returns true if the call has an option of a mapping that a view cannot have.
fn has_table_options(args: &Args) -> Result<bool> {
    let mut mapping = mapping_of(args)?;
    mapping.partition_by.clear();
    Ok(mapping != Mapping::default())
}
