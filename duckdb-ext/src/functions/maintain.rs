//! `maniac_maintain`, which runs lake maintenance on demand.

use std::sync::Arc;
use std::time::Duration;

use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::InventoryTrigger;
use maniac_model::error::{Error, Result};
use maniac_sink::{MaintenanceRequest, MaintenanceStep, StepReport};

use super::tiers::finish_tier_moves;
use crate::instance::Instance;

pub(crate) const COLUMNS: &[(&str, Kind)] = &[
    ("step", Kind::Text),
    ("name", Kind::Text),
    ("count", Kind::Integer),
    ("unit", Kind::Text),
];

pub(crate) static MAINTAIN: Function<Instance> = Function {
    name: "maniac_maintain",
    description: "Runs maintenance on a mirror in a DuckLake now.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Named("step", Kind::Text),
        Parameter::Named("dry_run", Kind::Boolean),
        Parameter::Named("older_than", Kind::Duration),
    ],
    columns: COLUMNS,
    is_long: |_, _| true,
    start: maintain,
};

fn maintain(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let Some(lake) = mirror.in_lake() else {
        return Err(Error::input(format!(
            "mirror {} is not in a DuckLake, and native tables need no maintenance by hand",
            mirror.name
        )));
    };

    let steps = match args.text("step") {
        None => MaintenanceStep::ALL.to_vec(),
        Some(step) => vec![parse_step(&step)?],
    };
    // The zero is the smallest age that is accepted.
    let older_than = args.seconds("older_than", Duration::ZERO)?;
    let uses_age =
        |step: &MaintenanceStep| matches!(step, MaintenanceStep::Expire | MaintenanceStep::Clean);
    if older_than.is_some() && !steps.iter().any(uses_age) {
        return Err(Error::input(
            "older_than := ... is for the steps expire and clean",
        ));
    }
    let dry_run = args.flag("dry_run");
    let request = MaintenanceRequest {
        steps,
        dry_run,
        older_than,
    };

    let worker_request = request.clone();
    let reports = lake.with_pipeline(move |pipeline| {
        let reports = pipeline.maintain(&worker_request)?;
        // The lake has other files now, of which a hot tier must learn.
        if !worker_request.dry_run {
            pipeline.publish_inventory(InventoryTrigger::Maintenance)?;
        }
        Ok(reports)
    })?;
    lake.update(|report| report.record_maintenance(&request));
    // The new inventory may let rows leave the hot tier, so wait until they have.
    if mirror.tiers().is_some() {
        finish_tier_moves(&mirror)?;
    }
    Ok(rows(reports))
}

/// Returns a row for each step's work.
pub(crate) fn rows(reports: Vec<StepReport>) -> Rows {
    let rows = reports.into_iter().map(|report| {
        Ok(vec![
            Field::text(report.step.to_string()),
            Field::text(report.name),
            Field::Integer(report.count as i64),
            Field::text(report.unit),
        ])
    });
    Box::new(rows)
}

fn parse_step(step: &str) -> Result<MaintenanceStep> {
    if let Ok(step) = step.parse() {
        return Ok(step);
    }
    let names: Vec<String> = MaintenanceStep::ALL
        .iter()
        .map(ToString::to_string)
        .collect();
    Err(Error::input(format!(
        "step := '{step}' is not known: give one of {}",
        names.join(", ")
    )))
}
