//! `maniac_config`, which returns a mirror's configuration as TOML for `maniac_attach`.

use std::sync::Arc;

use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_model::config::{Config, ViewConfig};
use maniac_model::error::Result;
use maniac_model::schema::Pairs;

use crate::instance::Instance;

pub(crate) static CONFIG: Function<Instance> = Function {
    name: "maniac_config",
    description: "Returns a mirror's current configuration as TOML.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: &[("config", Kind::Text)],
    is_long: |_, _| false,
    start: config,
};

fn config(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let (mut options, tables) = mirror.with_applier(|applier| {
        Ok((applier.options().all_options(), applier.mappings().clone()))
    })?;
    // The lake tier of a tiered mirror has the maintenance options.
    if let Some((_, lake)) = mirror.tiers() {
        let of_lake = lake.with_applier(|applier| Ok(applier.options().all_options()))?;
        options.maintenance = of_lake.maintenance;
    }
    options.maintenance.iceberg = mirror.iceberg().map(|_| true);

    let mut views = Pairs::default();
    for view in mirror.report().materialized_views {
        // An interval of zero stands for a view that is computed by each read.
        let refresh = view.refresh.map(|refresh| match refresh.as_secs() {
            0 => "always".to_string(),
            seconds => format!("{seconds} seconds"),
        });
        let definition = ViewConfig {
            query: view.sql,
            refresh,
            deferred: view.is_deferred,
            partition_by: view.partition_by,
        };
        views.0.push((view.name.into(), definition));
    }

    let config = Config {
        options: options.with_defaults(),
        tables,
        views,
    };
    let row = vec![Field::text(config.to_text().trim_end())];
    Ok(Box::new(std::iter::once(Ok(row))))
}
