//! Parses the tiering options of `maniac_attach`.

use std::time::Duration;

use super::map::pairs;

use maniac_base::duration;
use maniac_duckdb_host::{Args, Field, Session};
use maniac_model::config::{ConfigValue, Tiers};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Pairs;
use maniac_model::source::Value;
use maniac_sink::Target;
use maniac_sink::tiered::{TemperaturePolicy, TierRules, WarmUpRule};

const SECOND: Duration = Duration::from_secs(1);
const COLD_AFTER: Duration = Duration::from_secs(30 * 24 * 3600);
const FLUSH_ROWS: u32 = 20_000;
const FLUSH_INTERVAL: Duration = Duration::from_secs(3600);
const DIRTY_PERCENT: u32 = 5;
const TEMPERATURE_ROWS: u32 = 10_000_000;
const WEIGHTS: [(&str, u32); 3] = [("frequency", 6), ("recency", 4), ("size", 1)];

/// Adds the defaults of `tiered := true`: the native tables have only the rows that the lake lacks,
/// and the lake is flushed every five seconds, or at its batch interval if that is longer.
pub fn with_defaults(session: &Session, args: &Args) -> Result<Args> {
    let lake = match (args.boolean("tiered"), args.text("lake")) {
        (Some(true), Some(lake)) => Target::find(session, Some(&lake), None, "")?,
        (Some(true), None) => {
            return Err(Error::input(
                "tiered := true needs a lake: give lake := '...' too",
            ));
        }
        (Some(false), _) if args.text("hot_for").is_some() => {
            return Err(Error::input(
                "hot_for := ... is for a tiered mirror: omit it, or tiered := false",
            ));
        }
        _ => return Ok(args.clone()),
    };
    let interval = lake.batch_interval().unwrap_or_default().max(5 * SECOND);
    Ok(args.or(vec![
        ("hot_for", Field::text("0 seconds")),
        ("flush_interval", Field::text(duration::format(interval))),
        ("flush_rows", Field::Integer(1_000_000)),
    ]))
}

/// Validates the tiering options. Returns `None` if `hot_for` is not given.
pub fn rules(args: &Args) -> Result<Option<TierRules>> {
    let given = given(args)?;
    let Some(hot) = args.seconds("hot_for", Duration::ZERO)? else {
        let stray = given
            .parameters()
            .unwrap_or_default()
            .first()
            .map(|(name, _)| *name);
        return stray.map_or(Ok(None), |name| {
            Err(Error::input(format!(
                "{name} := ... is for a tiered mirror: give lake := '...' and hot_for := '24 hours' too"
            )))
        });
    };
    let refuse = |message: &str| Err(Error::input(message));
    if args.text("lake").is_none() {
        return refuse("hot_for := ... needs a lake for older rows: give lake := '...' too");
    }
    if args.text("base_mirror").is_some() {
        return refuse("base_mirror is not for a tiered mirror: omit it, or the tiers");
    }
    if given.cold_after.is_some() && given.cold_path.is_none() {
        return refuse(
            "cold_after := ... says when files go to cold storage: give cold_path := 's3://bucket/prefix' too",
        );
    }
    if given.temperature_half_life.is_none()
        && (given.temperature_rows.is_some() || !given.temperature_weights.is_empty())
    {
        return refuse(
            "temperature_rows and temperature_weights need a half-life: give temperature_half_life := '1 hour' too",
        );
    }
    let count = |name: &str, default: u32| {
        args.integer(name)
            .map_or(default.into(), |number| number as u64)
    };
    let dirty_percent = count("dirty_percent", DIRTY_PERCENT);
    if dirty_percent > 100 {
        return refuse(&format!(
            "dirty_percent := {dirty_percent} is out of range: give 0 to 100"
        ));
    }
    let cold = args.text("cold_path").map(|cold| -> Result<(String, Duration)> {
        // The lake's catalog stores this path, so it must not depend on the working directory.
        if !cold.contains("://") && !cold.starts_with('/') {
            return Err(Error::input(format!("cold_path := '{cold}' is neither a URL nor an absolute path")));
        }
        // DuckDB's `read_blob` would treat this as a Hive partition, and fail with a fatal error.
        if cold.to_ascii_lowercase().contains("/size=") {
            return Err(Error::input(format!(
                "cold_path := '{cold}' has a folder size=..., which DuckDB can't read: rename it"
            )));
        }
        let cold = cold.strip_prefix("file://").filter(|path| path.starts_with('/')).unwrap_or(&cold);
        Ok((cold.trim_end_matches('/').to_string(), args.seconds("cold_after", Duration::ZERO)?.unwrap_or(COLD_AFTER)))
    });
    let seasons = given.keep_hot.0.iter().map(|(table, text)| {
        Ok((
            table.clone(),
            WarmUpRule::parse(text)
                .map_err(|reason| Error::input(format!("keep_hot: {reason}")))?,
        ))
    });
    let temperature = args.seconds("temperature_half_life", SECOND)?.map(
        |half_life| -> Result<TemperaturePolicy> {
            let half_life_ms = half_life.as_millis() as i64;
            let weights = weights(&given.temperature_weights)?;
            Ok(TemperaturePolicy {
                half_life_ms,
                weights,
                rows: count("temperature_rows", TEMPERATURE_ROWS),
            })
        },
    );
    Ok(Some(TierRules {
        hot,
        cold: cold.transpose()?,
        age_column: given.age_column.clone(),
        warm_up: Pairs(seasons.collect::<Result<_>>()?),
        flush_rows: count("flush_rows", FLUSH_ROWS),
        flush_interval: args
            .seconds("flush_interval", SECOND)?
            .unwrap_or(FLUSH_INTERVAL),
        dirty_ratio: dirty_percent as f64 / 100.0,
        temperature: temperature.transpose()?,
        given,
    }))
}

/// Returns the options as the `[tiers]` section of a configuration.
fn given(args: &Args) -> Result<Tiers> {
    let text = |name: &str| args.text(name).map(ConfigValue::Plain);
    let in_range = |name: &str, number: i64| {
        u32::try_from(number).map_err(|_| {
            Error::input(format!(
                "{name} := {number} is out of range: give 0 to {}",
                u32::MAX
            ))
        })
    };
    let number = |name: &str| {
        args.integer(name)
            .map(|number| in_range(name, number).map(ConfigValue::Plain))
            .transpose()
    };
    let weights = args.values("temperature_weights").unwrap_or_default().iter().map(|(name, weight)| match weight {
        Value::Integer(weight) => Ok((name.clone(), in_range(name, *weight)?)),
        _ => Err(Error::input("temperature_weights := ... takes whole numbers: {frequency: 6, recency: 4, size: 1}")),
    });
    Ok(Tiers {
        hot_for: text("hot_for"),
        cold_after: text("cold_after"),
        cold_path: text("cold_path"),
        flush_rows: number("flush_rows")?,
        flush_interval: text("flush_interval"),
        dirty_percent: number("dirty_percent")?,
        temperature_half_life: text("temperature_half_life"),
        temperature_rows: number("temperature_rows")?,
        temperature_weights: Pairs(weights.collect::<Result<_>>()?),
        age_column: pairs(args, "age_column", "{orders: 'created'}")?,
        keep_hot: pairs(
            args,
            "keep_hot",
            "{orders: 'every January: year(created) = year(now()) - 1'}",
        )?,
    })
}

fn weights(given: &Pairs<u32>) -> Result<[f64; 3]> {
    let mut weights = WEIGHTS;
    for (name, weight) in &given.0 {
        let known = weights
            .iter_mut()
            .find(|(known, _)| known.eq_ignore_ascii_case(name));
        let unknown = || {
            Error::input(format!(
                "temperature_weights has no {name}, only frequency, recency and size"
            ))
        };
        known.ok_or_else(unknown)?.1 = *weight;
    }
    match weights.map(|(_, weight)| f64::from(weight)) {
        [0.0, 0.0, _] => Err(Error::input(
            "temperature_weights: frequency and recency can't both be 0",
        )),
        weights => Ok(weights),
    }
}
