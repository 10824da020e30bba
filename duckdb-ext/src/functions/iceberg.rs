//! `maniac_iceberg` and `maniac_iceberg_serve`, which [publish](maniac_iceberg) a mirror and serve
//! its catalog.

use std::sync::Arc;

use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::{DesiredState, Mirror, Pipeline};
use maniac_model::error::{Error, Result};

use super::{listen, tiers};
use crate::instance::Instance;

/// The port of Iceberg's own REST catalog.
const DEFAULT_PORT: u16 = 8181;

pub(crate) static PUBLISH: Function<Instance> = Function {
    name: "maniac_iceberg",
    description: "Flushes a mirror's lake, and publishes its tables to Iceberg now.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: &[
        ("table_name", Kind::Text),
        ("metadata_location", Kind::Text),
    ],
    is_long: |_, _| true,
    start: publish,
};

pub(crate) static SERVE: Function<Instance> = Function {
    name: "maniac_iceberg_serve",
    description: "Starts a read-only Iceberg REST catalog of the mirrors that publish.",
    parameters: listen::PARAMETERS,
    columns: listen::COLUMNS,
    is_long: |_, _| false,
    start: serve,
};

fn publish(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let Some(lake) = publishing_lake(&mirror) else {
        return Err(Error::input(format!(
            "mirror {} does not publish to Iceberg: detach it, and attach it with lake := '...', iceberg := true",
            mirror.name
        )));
    };
    mirror.check_writer()?;
    // A paused mirror publishes the version that it has.
    if mirror.desired_state() == DesiredState::Running {
        tiers::catch_up(&mirror)?;
    }
    lake.with_pipeline(Pipeline::publish_to_iceberg)?;
    let tables = mirror.iceberg().unwrap_or_default().tables;
    let rows = tables.iter().map(|(name, table)| {
        Ok(vec![
            Field::text(name),
            Field::text(&table.metadata_location),
        ])
    });
    Ok(Box::new(rows.collect::<Vec<_>>().into_iter()))
}

/// Returns the mirror, or its lake tier, if that publishes to Iceberg.
fn publishing_lake(mirror: &Mirror) -> Option<&Mirror> {
    mirror.iceberg()?;
    mirror.in_lake()
}

fn serve(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    // The instance owns the server, so the handler must not keep the instance alive.
    let weak = Arc::downgrade(instance);
    listen::listen(instance, args, SERVE.name, DEFAULT_PORT, move |request| {
        let mirrors = weak
            .upgrade()
            .map(|instance| instance.mirrors())
            .unwrap_or_default();
        let published = mirrors
            .iter()
            .filter_map(|mirror| Some((mirror.name.to_string(), mirror.iceberg()?)));
        maniac_iceberg::rest::respond(request, &published.collect::<Vec<_>>())
    })
}
