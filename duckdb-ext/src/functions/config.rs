//! `maniac_config`: what is configured for a mirror, in the form that `maniac_attach` takes.

use std::sync::Arc;

use crate::config::{Config, Mode, ViewText, Written, resolved_all};
use crate::error::Result;
use crate::host::{Args, Field, Function, Kind, Parameter, Rows};
use crate::instance::Instance;
use crate::mirror::{Mirror, Settings};
use crate::schema::Pairs;

pub static CONFIG: Function<Instance> = Function {
    name: "maniac_config",
    parameters: &[Parameter::Positional(Kind::Text)],
    columns: &[("config", Kind::Text)],
    is_long: |_, _| false,
    start: config,
};

fn config(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let (mut config, selection, on_mismatch, upkeep) = mirror.on_thread(|applier| {
        let terms = applier.terms();
        Ok((applier.config().clone(), terms.selection.clone(), terms.on_mismatch, applier.upkeep()))
    })?;
    let lake = mirror.tiers().map(|(_, lake)| lake.on_thread(|applier| Ok(applier.upkeep())));
    let upkeep = lake.transpose()?.flatten().or(upkeep);
    place(&mut config, &mirror);
    let tiers = mirror.tiers().map(|(link, _)| link.rules.given.clone()).unwrap_or_default();
    if config.tiers.parameters() != tiers.parameters() {
        config.tiers = tiers;
    }
    config.mirror.tables = all_now("tables", config.mirror.tables, selection.tables);
    config.mirror.exclude = all_now("exclude", config.mirror.exclude, selection.exclude);
    config.mirror.on_mismatch = now(config.mirror.on_mismatch.take(), on_mismatch);
    ingestion(&mut config, mirror.settings());
    if let Some(upkeep) = upkeep {
        let seconds = |time: std::time::Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
        config.maintenance.maintain_every_s = now(config.maintenance.maintain_every_s.take(), seconds(upkeep.every));
        config.maintenance.keep_snapshots_s = now(config.maintenance.keep_snapshots_s.take(), seconds(upkeep.keep));
        let direct_writes = now(config.maintenance.direct_writes.take(), mirror.settings().direct_writes);
        config.maintenance.direct_writes = direct_writes.filter(|_| mirror.tiers().is_none());
    }
    let views = mirror.report().maintained_views.into_iter().map(|view| {
        let refresh = view.refresh.map(|refresh| match refresh.as_secs() {
            0 => "always".to_string(),
            seconds => format!("{seconds} seconds"),
        });
        (view.name, ViewText { query: view.sql, refresh })
    });
    config.views = Pairs(views.collect());
    Ok(Box::new(std::iter::once(Ok(vec![Field::text(config.to_text().trim_end())]))))
}

fn place(config: &mut Config, mirror: &Mirror) {
    let place = &mut config.mirror;
    place.branch = now(place.branch.take(), mirror.branch.clone());
    place.schema = now(place.schema.take(), mirror.name.clone());
    place.lake = mirror.in_lake().and_then(|lake| now(place.lake.take(), lake.target.catalog.clone()));
    let database = (!mirror.target.lake).then(|| mirror.target.catalog.clone());
    place.database = database.and_then(|database| now(place.database.take(), database));
}

fn ingestion(config: &mut Config, settings: Settings) {
    let ingestion = &mut config.ingestion;
    let number = |number: u128| u32::try_from(number).unwrap_or(u32::MAX);
    ingestion.batch_size = now(ingestion.batch_size.take(), number(settings.batch_size as u128));
    let mode = if settings.is_streaming() { Mode::Streaming } else { Mode::MicroBatch };
    ingestion.mode = now(ingestion.mode.take(), mode);
    let timeout = settings.batch_timeout.filter(|_| !settings.is_streaming());
    ingestion.batch_timeout_ms =
        timeout.and_then(|timeout| now(ingestion.batch_timeout_ms.take(), number(timeout.as_millis())));
}

fn all_now(name: &str, written: Vec<Written<String>>, now: Vec<String>) -> Vec<Written<String>> {
    match resolved_all(name, &written) {
        Ok(resolved) if resolved == now => written,
        _ => now.into_iter().map(Written::Plain).collect(),
    }
}

/// What is so now, as it was written if that stands for it.
fn now<T: Clone + PartialEq + std::str::FromStr>(written: Option<Written<T>>, now: T) -> Option<Written<T>> {
    written.filter(|written| written.resolve().as_ref() == Ok(&now)).or(Some(Written::Plain(now)))
}
