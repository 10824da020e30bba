//! `maniac_maintain`, which runs lake maintenance on demand.

use std::sync::Arc;
use std::time::Duration;

use super::tiers::finish_moves;
use crate::instance::Instance;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::InventoryTrigger;
use maniac_model::error::{Error, Result};
use maniac_sink::{MaintenanceRequest, MaintenanceStep};

pub(crate) static MAINTAIN: Function<Instance> = Function {
    name: "maniac_maintain",
    description: "Runs maintenance on a mirror in a DuckLake now.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Named("step", Kind::Text),
        Parameter::Named("dry_run", Kind::Boolean),
        Parameter::Named("older_than", Kind::Duration),
    ],
    columns: &[
        ("step", Kind::Text),
        ("name", Kind::Text),
        ("count", Kind::Integer),
        ("unit", Kind::Text),
    ],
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
        Some(step) => vec![step.parse().map_err(|()| {
            let known: Vec<String> = MaintenanceStep::ALL
                .iter()
                .map(ToString::to_string)
                .collect();
            Error::input(format!(
                "step := '{step}' is not known: give one of {}",
                known.join(", ")
            ))
        })?],
    };
    let older_than = args.seconds("older_than", Duration::ZERO)?;
    if older_than.is_some()
        && !steps
            .iter()
            .any(|step| matches!(step, MaintenanceStep::Expire | MaintenanceStep::Clean))
    {
        return Err(Error::input(
            "older_than := ... is for the steps expire and clean",
        ));
    }
    let dry_run = args.flag("dry_run");
    let order = MaintenanceRequest {
        steps,
        dry_run,
        older_than,
    };
    let asked = order.clone();
    let done = lake.with_pipeline(move |pipeline| {
        let done = pipeline.maintain(&order)?;
        if order.dry_run {
            Ok(done)
        } else {
            pipeline
                .publish_inventory(InventoryTrigger::Maintenance)
                .map(|()| done)
        }
    })?;
    lake.update(|report| report.record_maintenance(&asked));
    if mirror.tiers().is_some() {
        finish_moves(&mirror)?;
    }
    let rows = done.into_iter().map(|done| {
        Ok(vec![
            Field::text(done.step.to_string()),
            Field::text(done.name),
            Field::Integer(done.count as i64),
            Field::text(done.unit),
        ])
    });
    Ok(Box::new(rows))
}
