//! `maniac_config`, which returns a mirror's configuration as TOML for `maniac_attach`.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::duration;

use crate::instance::Instance;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::{BatchOptions, Mirror};
use maniac_model::config::{Config, ConfigValue, Mode, ViewConfig, resolved_all};
use maniac_model::error::Result;
use maniac_model::schema::Pairs;

pub static CONFIG: Function<Instance> = Function {
    name: "maniac_config",
    description: "Returns a mirror's current configuration as TOML.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: &[("config", Kind::Text)],
    is_long: |_, _| false,
    start: config,
};

fn config(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let (mut config, selection, on_mismatch, maintenance) = mirror.with_applier(|applier| {
        let options = applier.options();
        Ok((
            applier.config().clone(),
            options.selection.clone(),
            options.on_mismatch,
            applier.maintenance_settings(),
        ))
    })?;
    let lake = mirror
        .tiers()
        .map(|(_, lake)| lake.with_applier(|applier| Ok(applier.maintenance_settings())));
    let maintenance = lake.transpose()?.flatten().or(maintenance);
    fill_mirror_section(&mut config, &mirror);
    let tiers = mirror
        .tiers()
        .map(|(link, _)| link.rules.given.clone())
        .unwrap_or_default();
    if config.tiers.parameters() != tiers.parameters() {
        config.tiers = tiers;
    }
    config.mirror.tables = current_list("tables", config.mirror.tables, selection.tables);
    config.mirror.exclude_tables = current_list(
        "exclude_tables",
        config.mirror.exclude_tables,
        selection.exclude,
    );
    config.mirror.on_mismatch = current(config.mirror.on_mismatch.take(), on_mismatch);
    ingestion(&mut config, mirror.settings());
    if let Some(maintenance) = maintenance {
        config.maintenance.maintenance_interval = current_duration(
            config.maintenance.maintenance_interval.take(),
            maintenance.every,
        );
        config.maintenance.snapshot_retention = current_duration(
            config.maintenance.snapshot_retention.take(),
            maintenance.keep,
        );
        config.maintenance.thin_after =
            current_duration(config.maintenance.thin_after.take(), maintenance.thin_after);
        config.maintenance.iceberg = mirror
            .iceberg()
            .and_then(|_| current(config.maintenance.iceberg.take(), true));
    }
    let views = mirror.report().materialized_views.into_iter().map(|view| {
        let refresh = view.refresh.map(|refresh| match refresh.as_secs() {
            0 => "always".to_string(),
            seconds => format!("{seconds} seconds"),
        });
        (
            view.name,
            ViewConfig {
                query: view.sql,
                refresh,
                deferred: view.is_deferred,
                partition_by: view.partition_by,
            },
        )
    });
    config.views = Pairs(views.collect());
    Ok(Box::new(std::iter::once(Ok(vec![Field::text(
        config.to_text().trim_end(),
    )]))))
}

fn fill_mirror_section(config: &mut Config, mirror: &Mirror) {
    let section = &mut config.mirror;
    section.branch = current(section.branch.take(), mirror.source.identity().branch);
    section.schema = current(section.schema.take(), mirror.name.clone());
    section.lake = mirror
        .in_lake()
        .and_then(|lake| current(section.lake.take(), lake.target.catalog.clone()));
    let database = (!mirror.target.lake).then(|| mirror.target.catalog.clone());
    section.database = database.and_then(|database| current(section.database.take(), database));
}

fn ingestion(config: &mut Config, settings: BatchOptions) {
    let ingestion = &mut config.ingestion;
    ingestion.batch_size = current(
        ingestion.batch_size.take(),
        u32::try_from(settings.batch_size).unwrap_or(u32::MAX),
    );
    let mode = if settings.is_streaming() {
        Mode::Streaming
    } else {
        Mode::MicroBatch
    };
    ingestion.mode = current(ingestion.mode.take(), mode);
    let timeout = settings.batch_interval.filter(|_| !settings.is_streaming());
    ingestion.batch_interval =
        timeout.and_then(|timeout| current_duration(ingestion.batch_interval.take(), timeout));
}

/// Returns the current duration, in the user's spelling if that still means the same.
fn current_duration(
    written: Option<ConfigValue<String>>,
    value: Duration,
) -> Option<ConfigValue<String>> {
    let written = written.filter(|written| {
        written
            .resolve()
            .is_ok_and(|text| duration::parse(&text) == Some(value))
    });
    written.or_else(|| Some(ConfigValue::Plain(duration::format(value))))
}

fn current_list(
    name: &str,
    written: Vec<ConfigValue<String>>,
    value: Vec<String>,
) -> Vec<ConfigValue<String>> {
    match resolved_all(name, &written) {
        Ok(resolved) if resolved == value => written,
        _ => value.into_iter().map(ConfigValue::Plain).collect(),
    }
}

/// Returns the current value, in the user's spelling if that still resolves to it.
fn current<T: Clone + PartialEq + std::str::FromStr>(
    written: Option<ConfigValue<T>>,
    value: T,
) -> Option<ConfigValue<T>> {
    written
        .filter(|written| written.resolve().as_ref() == Ok(&value))
        .or(Some(ConfigValue::Plain(value)))
}
