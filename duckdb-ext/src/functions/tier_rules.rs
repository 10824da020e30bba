//! The parameters of `maniac_attach` that make a mirror a tiered one.

use std::time::Duration;

use super::maintained::{period, period_or_zero};
use super::map::pairs;
use crate::config::{Tiers, Written};
use crate::error::{Error, Result};
use crate::host::Args;
use crate::instance::Instance;
use crate::schema::Pairs;
use crate::source::Value;
use crate::target::tiering::{Policy, Rules, Season};

const WARM: &str = "30 days";
const FLUSH_ROWS: u32 = 20_000;
const FLUSH_AFTER: &str = "1 hour";
const DIRTY_PERCENT: u32 = 5;
const TEMPERATURE_ROWS: u32 = 10_000_000;
const WEIGHTS: [(&str, u32); 3] = [("frequency", 6), ("recency", 4), ("size", 1)];

/// `None` if the call does not ask for tiers.
pub fn rules(instance: &Instance, args: &Args) -> Result<Option<Rules>> {
    let given = given(args)?;
    let Some(hot) = args.text("hot") else {
        let stray = given.parameters().unwrap_or_default().first().map(|(name, _)| *name);
        return stray.map_or(Ok(None), |name| {
            Err(Error::input(format!(
                "{name} := ... is for a tiered mirror: give lake := '...' and hot := '24 hours' too"
            )))
        });
    };
    let refuse = |message: &str| Err(Error::input(message));
    if args.text("lake").is_none() {
        return refuse("hot := ... needs a lake for the rows that are not: give lake := '...' too");
    }
    if args.text("over").is_some() || args.boolean("direct_writes").is_some() {
        return refuse("over and direct_writes are not for a tiered mirror: leave them out, or hot");
    }
    if given.warm.is_some() && given.cold.is_none() {
        return refuse("warm := ... says when files go to cold storage: give cold := 's3://bucket/prefix' too");
    }
    if given.temperature.is_none() && (given.temperature_rows.is_some() || !given.temperature_weights.is_empty()) {
        return refuse("temperature_rows and temperature_weights need a half-life: give temperature := '1 hour' too");
    }
    let or = |name: &str, default: &str| args.text(name).unwrap_or_else(|| default.to_string());
    let count = |name: &str, default: u32| args.integer(name).map_or(default.into(), |number| number as u64);
    let dirty_percent = count("dirty_percent", DIRTY_PERCENT);
    if dirty_percent > 100 {
        return refuse(&format!("dirty_percent := {dirty_percent} is out of range: give 0 to 100"));
    }
    let cold = args.text("cold").map(|cold| -> Result<(String, Duration)> {
        // The catalog has the path for readers anywhere.
        if !cold.contains("://") && !cold.starts_with('/') {
            return Err(Error::input(format!("cold := '{cold}' is neither a URL nor an absolute path")));
        }
        // DuckDB's `read_blob` would take it for a partition, and fail so that the database has to be opened again.
        if cold.to_ascii_lowercase().contains("/size=") {
            return Err(Error::input(format!(
                "cold := '{cold}' has a folder size=..., which DuckDB can't read: rename it"
            )));
        }
        let cold = cold.strip_prefix("file://").filter(|path| path.starts_with('/')).unwrap_or(&cold);
        Ok((cold.trim_end_matches('/').to_string(), period_or_zero(instance, "warm", &or("warm", WARM))?))
    });
    let seasons = given.warm_up.0.iter().map(|(table, text)| {
        Ok((table.clone(), Season::parse(text).map_err(|reason| Error::input(format!("warm_up: {reason}")))?))
    });
    let temperature = args.text("temperature").map(|half_life| -> Result<Policy> {
        let half_life_ms = period(instance, "temperature", &half_life)?.as_millis() as i64;
        let weights = weights(&given.temperature_weights)?;
        Ok(Policy { half_life_ms, weights, rows: count("temperature_rows", TEMPERATURE_ROWS) })
    });
    Ok(Some(Rules {
        hot: period_or_zero(instance, "hot", &hot)?,
        cold: cold.transpose()?,
        age_by: given.age_by.clone(),
        warm_up: Pairs(seasons.collect::<Result<_>>()?),
        flush_rows: count("flush_rows", FLUSH_ROWS),
        flush_after: period(instance, "flush_after", &or("flush_after", FLUSH_AFTER))?,
        dirty_ratio: dirty_percent as f64 / 100.0,
        temperature: temperature.transpose()?,
        given,
    }))
}

/// The parameters as a configuration has them.
fn given(args: &Args) -> Result<Tiers> {
    let text = |name: &str| args.text(name).map(Written::Plain);
    let in_range = |name: &str, number: i64| {
        u32::try_from(number)
            .map_err(|_| Error::input(format!("{name} := {number} is out of range: give 0 to {}", u32::MAX)))
    };
    let number = |name: &str| args.integer(name).map(|number| in_range(name, number).map(Written::Plain)).transpose();
    let weights = args.values("temperature_weights").unwrap_or_default().iter().map(|(name, weight)| match weight {
        Value::Integer(weight) => Ok((name.clone(), in_range(name, *weight)?)),
        _ => Err(Error::input("temperature_weights := ... takes whole numbers: {frequency: 6, recency: 4, size: 1}")),
    });
    Ok(Tiers {
        hot: text("hot"),
        warm: text("warm"),
        cold: text("cold"),
        flush_rows: number("flush_rows")?,
        flush_after: text("flush_after"),
        dirty_percent: number("dirty_percent")?,
        temperature: text("temperature"),
        temperature_rows: number("temperature_rows")?,
        temperature_weights: Pairs(weights.collect::<Result<_>>()?),
        age_by: pairs(args, "age_by", "{orders: 'created'}")?,
        warm_up: pairs(args, "warm_up", "{orders: 'every January: year(created) = year(now()) - 1'}")?,
    })
}

fn weights(given: &Pairs<u32>) -> Result<[f64; 3]> {
    let mut weights = WEIGHTS;
    for (name, weight) in &given.0 {
        let known = weights.iter_mut().find(|(known, _)| known.eq_ignore_ascii_case(name));
        let unknown = || Error::input(format!("temperature_weights has no {name}, only frequency, recency and size"));
        known.ok_or_else(unknown)?.1 = *weight;
    }
    match weights.map(|(_, weight)| f64::from(weight)) {
        [0.0, 0.0, _] => Err(Error::input("temperature_weights: frequency and recency can't both be 0")),
        weights => Ok(weights),
    }
}
