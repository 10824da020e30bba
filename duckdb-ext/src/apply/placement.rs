//! Which rows of a tiered mirror need not be hot: those that are old, out of season, and in no demand.

use std::collections::HashMap;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::schema::{MirrorTable, quote, quote_text};
use crate::source::{Source, now_ms};
use crate::target::tiering::{LakeTable, Link, Season};
use crate::target::{Connection, Ranges};

/// The rows of a season are looked for again after so long: that may read the whole table.
const SEASON_MS: i64 = 60 * 60 * 1000;

/// What the applier of the lake keeps between two surveys.
pub struct Placement {
    pub link: Arc<Link>,
    /// Files from this id on are new.
    pub next_file: i64,
    /// The keys of tables that are in season, and when they were looked for.
    seasons: HashMap<String, (Ranges, i64)>,
}

impl Placement {
    pub fn new(link: Arc<Link>) -> Placement {
        Placement { link, next_file: i64::MAX, seasons: HashMap::new() }
    }

    pub fn forget(&mut self) {
        self.seasons.clear();
    }

    /// Decides for each table. One whose rules fail stays as it is, and the first such failure is returned.
    pub fn decide(
        &mut self,
        connection: &Connection,
        source: &dyn Source,
        tables: &mut HashMap<String, LakeTable>,
    ) -> Result<()> {
        let (link, mut outcome) = (&*self.link.clone(), Ok(()));
        for lake in tables.values_mut().filter(|lake| lake.table.key_is_rowid) {
            let old = self.old(connection, source, link, lake);
            lake.old = old.as_ref().ok().cloned();
            outcome = outcome.and(old.map(drop));
        }
        if let Some(thermometer) = &link.thermometer {
            let mut thermometer = thermometer.lock();
            let bytes = |lake: &LakeTable| lake.files.iter().map(|file| file.bytes).sum();
            let counted = tables.iter().filter(|(_, lake)| lake.table.key_is_rowid);
            thermometer.learn(counted.map(|(name, lake)| (name.clone(), lake.slice_bits(), lake.rows(), bytes(lake))));
            let has_some = |old: &Ranges, keys| old.without(&Ranges::from_iter([keys])) != *old;
            thermometer.look(|name, keys| tables[name].old.as_ref().is_some_and(|old| has_some(old, keys)), now_ms());
            for (name, lake) in tables {
                lake.old = lake.old.as_ref().map(|old| old.without(&thermometer.hot(name)));
            }
        }
        outcome
    }

    fn old(&mut self, connection: &Connection, source: &dyn Source, link: &Link, lake: &LakeTable) -> Result<Ranges> {
        let (rules, name, now) = (&link.rules, &lake.table.name, now_ms());
        let young_ms = now - rules.hot.as_millis() as i64;
        // Greater keys are new, and hot until the lake has them.
        let greatest = lake.keys().map(|(_, greatest)| greatest);
        let old = match rules.age_by.get(name) {
            None => Ranges::up_to(greatest.min(source.last_rowid(young_ms, &lake.table.source)?)),
            Some(column) => {
                let time = time_in(&lake.table, column).ok_or_else(|| {
                    Error::input(format!("age_by: {name} has no DATE or TIMESTAMP that is called {column}"))
                })?;
                let is_young = format!("{time} > make_timestamp({})", young_ms * 1000);
                Ranges::up_to(greatest).without(&keys_where(connection, lake, &is_young)?)
            }
        };
        let season = rules.warm_up.0.iter().find(|(table, _)| table.eq_ignore_ascii_case(name));
        let Some((_, season)) = season else { return Ok(old) };
        let in_season = self.in_season(connection, lake, season, now).map_err(|error| match error {
            Error::Database { message, .. } => {
                let reason = message.lines().next().unwrap_or_default();
                Error::input(format!("warm_up: {} fails on {name}: {reason}", quote_text(season.condition.trim())))
            }
            error => error,
        })?;
        Ok(old.without(&in_season))
    }

    fn in_season(&mut self, connection: &Connection, lake: &LakeTable, season: &Season, now: i64) -> Result<Ranges> {
        let name = &lake.table.name;
        if !season.has(now) {
            // A mistake is told now, and not in January.
            return keys_where(connection, lake, &format!("false AND ({}\n)", season.condition));
        }
        if let Some((keys, _)) = self.seasons.get(name).filter(|(_, looked)| now - looked < SEASON_MS) {
            return Ok(keys.clone());
        }
        let keys = keys_where(connection, lake, &season.condition)?;
        self.seasons.insert(name.clone(), (keys.clone(), now));
        Ok(keys)
    }
}

/// The time that a column has. One that was widened to hold other values has none in those rows.
fn time_in(table: &MirrorTable, column: &str) -> Option<String> {
    let is_time = |data_type: &str| ["DATE", "TIMESTAMP"].iter().any(|time| data_type.starts_with(time));
    let (name, data_type) = table.shown().into_iter().find(|(name, _)| name.eq_ignore_ascii_case(column))?;
    if is_time(&data_type) {
        return Some(quote(name));
    }
    let widened = table.columns.iter().find(|known| known.name == name)?;
    let was_time = widened.narrower.iter().any(|narrower| is_time(&narrower.to_string()));
    was_time.then(|| format!("TRY_CAST({} AS TIMESTAMP)", quote(name)))
}

/// Ranges that have all rows which meet a condition: in each stretch of slices with such rows, from the first to the last.
fn keys_where(Connection { session, target, .. }: &Connection, lake: &LakeTable, condition: &str) -> Result<Ranges> {
    let (table, bits) = (&lake.table, lake.slice_bits());
    let key = quote(table.shown()[table.shown_key()].0);
    let rows = session.query(&format!(
        "SELECT min({key})::VARCHAR, max({key})::VARCHAR FROM {} WHERE ({condition}\n) GROUP BY {key} >> {bits} ORDER BY min({key})",
        target.table(&table.name)
    ))?;
    let number = |text: &Option<String>| text.as_ref()?.parse::<i64>().ok();
    let found: Vec<(i64, i64)> = rows.iter().filter_map(|row| number(&row[0]).zip(number(&row[1]))).collect();
    let between =
        found.windows(2).map(|pair| (pair[0].1, pair[1].0)).filter(|(last, next)| (last >> bits) + 1 == next >> bits);
    Ok(between.chain(found.iter().copied()).collect())
}
