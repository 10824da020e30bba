//! Which rows of a tiered mirror need not be hot: those that are old, out of season, and in no demand.

use std::collections::HashMap;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::schema::quote_text;
use crate::source::{Source, now_ms};
use crate::target::tiering::{Axis, File, LakeTable, Link, Season, time_column, time_in};
use crate::target::{Connection, Ranges};

/// The rows of a season are looked for again after so long: that may read the whole table.
const SEASON_MS: i64 = 60 * 60 * 1000;

/// What the applier of the lake keeps between two surveys.
pub struct Placement {
    pub link: Arc<Link>,
    /// Files from this id on are new.
    pub next_file: i64,
    /// The ranges of tables that are in season, and when they were looked for.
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
        for lake in tables.values_mut() {
            let old = self.old(connection, source, link, lake);
            lake.old = old.as_ref().ok().cloned();
            outcome = outcome.and(old.map(drop));
        }
        if let Some(thermometer) = &link.thermometer {
            let mut thermometer = thermometer.lock();
            let slices = |lake: &LakeTable| Axis::of(&link.rules, &lake.table).map(|axis| lake.slices(axis));
            thermometer.learn(tables.iter().filter_map(|(name, lake)| Some((name.clone(), slices(lake)?))));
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
        let time = rules.age_by.get(name).map(|column| {
            time_column(&lake.table, column)
                .ok_or_else(|| Error::input(format!("age_by: {name} has no DATE or TIMESTAMP that is called {column}")))
        });
        let (time, Some(axis)) = (time.transpose()?, Axis::of(rules, &lake.table)) else {
            return Ok(Ranges::default());
        };
        // What is greater is new, and hot until the lake has it.
        let greatest = lake.span().map(|(_, greatest)| greatest);
        let old = match (axis, time) {
            (Axis::Rowid, None) => Ranges::up_to(greatest.min(source.last_rowid(young_ms, &lake.table.source)?)),
            (Axis::Rowid, Some(time)) => {
                let is_young = format!("{} > make_timestamp({})", time_in(&lake.table, time), young_ms * 1000);
                Ranges::up_to(greatest).without(&ranges_where(connection, lake, axis, &is_young)?)
            }
            (Axis::Time(_), _) => {
                let last_old = |file: &File| match file.times {
                    Some((oldest, newest)) => (oldest <= young_ms).then_some(newest.min(young_ms)),
                    None => (!file.is_ageless).then_some(young_ms),
                };
                Ranges::up_to(lake.files.iter().filter_map(last_old).max())
            }
            (Axis::Whole, _) => Ranges::up_to(greatest.map(|_| i64::MAX)),
        };
        let season = rules.warm_up.0.iter().find(|(table, _)| table.eq_ignore_ascii_case(name));
        let Some((_, season)) = season else { return Ok(old) };
        let in_season = self.in_season(connection, lake, axis, season, now).map_err(|error| match error {
            Error::Database { message, .. } => {
                let reason = message.lines().next().unwrap_or_default();
                Error::input(format!("warm_up: {} fails on {name}: {reason}", quote_text(season.condition.trim())))
            }
            error => error,
        })?;
        Ok(old.without(&in_season))
    }

    fn in_season(
        &mut self,
        connection: &Connection,
        lake: &LakeTable,
        axis: Axis,
        season: &Season,
        now: i64,
    ) -> Result<Ranges> {
        let name = &lake.table.name;
        if !season.has(now) {
            // A mistake is told now, and not in January.
            return ranges_where(connection, lake, axis, &format!("false AND ({}\n)", season.condition));
        }
        if let Some((keys, _)) = self.seasons.get(name).filter(|(_, looked)| now - looked < SEASON_MS) {
            return Ok(keys.clone());
        }
        let keys = ranges_where(connection, lake, axis, &season.condition)?;
        self.seasons.insert(name.clone(), (keys.clone(), now));
        Ok(keys)
    }
}

/// Ranges that have all rows which meet a condition: in each stretch of slices with such rows, from the first to the last.
fn ranges_where(
    Connection { session, target, .. }: &Connection,
    lake: &LakeTable,
    axis: Axis,
    condition: &str,
) -> Result<Ranges> {
    let (table, bits) = (&lake.table, lake.slice_bits());
    let key = axis.position(table);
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
