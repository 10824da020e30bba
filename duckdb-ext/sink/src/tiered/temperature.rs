//! Tracks accesses to table slices, so that frequently used ones stay hot regardless of age.
//!
//! ```text
//!   temperature = (f F + r R - s S) / (f + r)       f, r, s: the weights
//!
//!   F = n / (n + 4)              n: reads and changes, decayed by the half-life
//!   R = 2^(-idle / half-life)    idle: the time since the last access
//!   S = b / (b + 16 MiB)         b: the slice's bytes in the lake
//! ```
//!
//! The three terms come from "A Hierarchical Storage Mechanism for Hot and Cold Data Based on
//! Temperature Model" (DEXA 2024).

use std::collections::BTreeMap;

use super::key::{NULL_TIME, TieringKey};
use crate::ranges::Ranges;
use maniac_model::config::TemperaturePolicy;

/// A slice is promoted when two consecutive evaluations find it above this temperature.
const PROMOTE_ABOVE: f64 = 0.6;
const DEMOTE_BELOW: f64 = 0.2;
/// The minimum time that a promoted slice stays hot, in half-lives.
const MIN_RESIDENCE: f64 = 1.0 / 6.0;
/// A slice displaces a hot slice only if it is warmer by this margin.
const MARGIN: f64 = 0.1;
/// Accesses within this interval count as one, because a query reads a slice in many chunks.
const TICK_MS: i64 = 100;
const HALF_FREQUENCY: f64 = 4.0;
const HALF_SIZE: f64 = (16 << 20) as f64;

/// An access counter with exponential decay.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    all: u64,
    /// The decayed count at `last_ms`.
    decayed: f64,
    last_ms: i64,
}

impl Count {
    fn at(&self, policy: &TemperaturePolicy, now_ms: i64) -> f64 {
        self.decayed * decay(policy, now_ms - self.last_ms)
    }

    fn add(&mut self, policy: &TemperaturePolicy, now_ms: i64) {
        if self.all == 0 || now_ms - self.last_ms >= TICK_MS {
            *self = Count {
                all: self.all + 1,
                decayed: self.at(policy, now_ms) + 1.0,
                last_ms: now_ms,
            };
        }
    }
}

fn decay(policy: &TemperaturePolicy, passed_ms: i64) -> f64 {
    (-(passed_ms.max(0) as f64) / policy.half_life_ms as f64).exp2()
}

/// The access counters of a slice or a column.
#[derive(Clone, Copy, Debug, Default)]
struct Heat {
    reads: Count,
    changes: Count,
    /// True if the temperature exceeded `PROMOTE_ABOVE` at the last evaluation.
    was_above: bool,
    hot_since_ms: Option<i64>,
}

impl Heat {
    fn count(&mut self, is_change: bool) -> &mut Count {
        if is_change {
            &mut self.changes
        } else {
            &mut self.reads
        }
    }

    fn last_ms(&self) -> i64 {
        self.reads.last_ms.max(self.changes.last_ms)
    }

    fn temperature(&self, policy: &TemperaturePolicy, bytes: f64, now_ms: i64) -> f64 {
        let [frequency, recency, size] = policy.weights;
        let accesses = self.reads.at(policy, now_ms) + self.changes.at(policy, now_ms);
        let sum = frequency * accesses / (accesses + HALF_FREQUENCY)
            + recency * decay(policy, now_ms - self.last_ms())
            - size * bytes / (bytes + HALF_SIZE);
        (sum / (frequency + recency)).max(0.0)
    }
}

/// The division of a table into slices.
#[derive(Clone, Copy, Debug)]
pub struct Slicing {
    pub tiering_key: TieringKey,
    /// A slice's number is a position shifted right by this many bits.
    pub bits: u32,
    /// The approximate number of rows per slice.
    pub rows: u64,
    pub bytes: f64,
}

impl Slicing {
    /// Returns the slice of a position, or `None` for rows without a time, which are always hot.
    fn number(&self, position: i64) -> Option<i64> {
        match self.tiering_key {
            TieringKey::Whole => Some(0),
            TieringKey::Time(_) if position == NULL_TIME => None,
            TieringKey::Time(_) | TieringKey::Rowid => Some(position >> self.bits),
        }
    }

    fn range(&self, number: i64) -> (i64, i64) {
        match self.tiering_key {
            TieringKey::Whole => (i64::MIN, i64::MAX),
            TieringKey::Time(_) | TieringKey::Rowid => (
                number << self.bits,
                number << self.bits | ((1 << self.bits) - 1),
            ),
        }
    }
}

#[derive(Debug)]
struct Table {
    slicing: Slicing,
    slices: BTreeMap<i64, Heat>,
    columns: BTreeMap<String, Heat>,
}

/// The access statistics of a slice or a column.
pub struct AccessStats {
    /// The table's lowercase source name.
    pub table: String,
    /// The column's name, or `None` for a slice.
    pub column: Option<String>,
    /// The slice's tiering key and inclusive bounds, or `None` for a column.
    pub slice: Option<(TieringKey, (i64, i64))>,
    /// The total number of reads, without decay.
    pub reads: u64,
    /// The total number of changes, without decay.
    pub changes: u64,
    /// The time of the last access, in Unix milliseconds.
    pub last_ms: i64,
    /// The current temperature, from 0 to 1.
    pub temperature: f64,
    /// True if the slice is hot because of its temperature.
    pub is_hot: bool,
}

/// The access counters of one mirror, by lowercase source table name.
#[derive(Debug)]
pub struct AccessTracker {
    policy: TemperaturePolicy,
    tables: BTreeMap<String, Table>,
}

impl AccessTracker {
    pub fn new(policy: TemperaturePolicy) -> AccessTracker {
        AccessTracker {
            policy,
            tables: BTreeMap::new(),
        }
    }

    /// Sets the tables to track. Accesses to other tables are ignored.
    pub fn set_tables(&mut self, tables: impl Iterator<Item = (String, Slicing)>) {
        let mut known = std::mem::take(&mut self.tables);
        for (name, slicing) in tables {
            // Keep the counters if the key density has changed only slightly.
            let is_near = |bits: u32| {
                slicing.tiering_key == TieringKey::Whole || bits.abs_diff(slicing.bits) < 2
            };
            let table = match known.remove(&name).filter(|table| {
                table.slicing.tiering_key == slicing.tiering_key && is_near(table.slicing.bits)
            }) {
                Some(table) => Table {
                    slicing: Slicing {
                        bits: table.slicing.bits,
                        ..slicing
                    },
                    ..table
                },
                None => Table {
                    slicing,
                    slices: BTreeMap::new(),
                    columns: BTreeMap::new(),
                },
            };
            self.tables.insert(name, table);
        }
    }

    pub fn count_rows(
        &mut self,
        table: &str,
        positions: impl Iterator<Item = i64>,
        is_change: bool,
        now_ms: i64,
    ) {
        let Some(table) = self.tables.get_mut(table) else {
            return;
        };
        let slicing = table.slicing;
        let mut last = None;
        let slices = positions.filter_map(|position| slicing.number(position));
        for slice in slices.filter(|slice| last.replace(*slice) != Some(*slice)) {
            table
                .slices
                .entry(slice)
                .or_default()
                .count(is_change)
                .add(&self.policy, now_ms);
        }
    }

    pub(crate) fn count_column(&mut self, table: &str, column: &str, is_change: bool, now_ms: i64) {
        if let Some(table) = self.tables.get_mut(table) {
            table
                .columns
                .entry(column.to_string())
                .or_default()
                .count(is_change)
                .add(&self.policy, now_ms);
        }
    }

    /// Chooses the hot slices among those for which `is_old` returns true.
    pub fn evaluate(&mut self, is_old: impl Fn(&str, (i64, i64)) -> bool, now_ms: i64) {
        let policy = self.policy;
        let mut wanted: Vec<(f64, u64, &mut Heat, i64)> = Vec::new();
        for (name, table) in &mut self.tables {
            let old: Vec<bool> = table
                .slices
                .keys()
                .map(|slice| is_old(name, table.slicing.range(*slice)))
                .collect();
            for (heat, is_old) in table.slices.values_mut().zip(old) {
                let temperature = heat.temperature(&policy, table.slicing.bytes, now_ms);
                let was_above = std::mem::replace(&mut heat.was_above, temperature > PROMOTE_ABOVE);
                let rank = match heat.hot_since_ms.take() {
                    _ if !is_old => None,
                    Some(since)
                        if ((now_ms - since) as f64)
                            < MIN_RESIDENCE * policy.half_life_ms as f64 =>
                    {
                        Some((2.0, since))
                    }
                    Some(since) => {
                        (temperature >= DEMOTE_BELOW).then_some((temperature + MARGIN, since))
                    }
                    None => {
                        (was_above && temperature > PROMOTE_ABOVE).then_some((temperature, now_ms))
                    }
                };
                wanted.extend(rank.map(|(rank, since)| (rank, table.slicing.rows, heat, since)));
            }
        }
        wanted.sort_by(|one, other| other.0.total_cmp(&one.0));
        let mut capacity = policy.rows;
        for (_, rows, heat, since) in wanted {
            if let Some(left) = capacity.checked_sub(rows) {
                capacity = left;
                heat.hot_since_ms = Some(since);
            }
        }
    }

    /// Returns the ranges that the last evaluation chose as hot.
    pub fn hot(&self, table: &str) -> Ranges {
        let Some(table) = self.tables.get(table) else {
            return Ranges::default();
        };
        table
            .slices
            .iter()
            .filter(|(_, heat)| heat.hot_since_ms.is_some())
            .map(|(slice, _)| table.slicing.range(*slice))
            .collect()
    }

    pub fn stats(&self, now_ms: i64) -> Vec<AccessStats> {
        let of_table = |(name, table): (&String, &Table)| {
            let slices = table.slices.iter().map(|(slice, heat)| {
                (
                    None,
                    Some((table.slicing.tiering_key, table.slicing.range(*slice))),
                    table.slicing.bytes,
                    heat,
                )
            });
            let columns = table
                .columns
                .iter()
                .map(|(column, heat)| (Some(column.clone()), None, 0.0, heat));
            let readings = slices
                .chain(columns)
                .map(|(column, slice, bytes, heat)| AccessStats {
                    table: name.clone(),
                    column,
                    slice,
                    reads: heat.reads.all,
                    changes: heat.changes.all,
                    last_ms: heat.last_ms(),
                    temperature: heat.temperature(&self.policy, bytes, now_ms),
                    is_hot: heat.hot_since_ms.is_some(),
                });
            readings.collect::<Vec<_>>()
        };
        self.tables.iter().flat_map(of_table).collect()
    }
}

#[cfg(test)]
#[path = "temperature_tests.rs"]
mod tests;
