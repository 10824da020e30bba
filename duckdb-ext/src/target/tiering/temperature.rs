//! Which slices of tables are in demand, and so are hot whatever their age.
//!
//! ```text
//!   temperature = (f F + r R - s S) / (f + r)       f, r, s: the weights
//!
//!   F = n / (n + 4)              n: reads and changes, of which each counts half as much after each half-life
//!   R = 2^(-idle / half-life)    idle: the time since the last of them
//!   S = b / (b + 16 MiB)         b: the slice's bytes in the lake
//! ```
//!
//! The three terms are those of "A Hierarchical Storage Mechanism for Hot and Cold Data Based on Temperature Model" (DEXA 2024).

use std::collections::BTreeMap;

use super::axis::{Axis, TIMELESS};
use super::rules::Policy;
use crate::target::ranges::Ranges;

/// A slice comes when two looks in a row find it above the first, and may go when it is below the second.
const COMES: f64 = 0.6;
const GOES: f64 = 0.2;
/// It stays for this part of a half-life at least.
const STAY: f64 = 1.0 / 6.0;
/// Where room is short, it takes the place only of one that is colder by this much.
const MARGIN: f64 = 0.1;
/// The accesses within so many ms are one: a query reads a slice in many chunks.
const TICK_MS: i64 = 100;
const HALF_FREQUENCY: f64 = 4.0;
const HALF_SIZE: f64 = (16 << 20) as f64;

/// How often something was read or changed.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    all: u64,
    /// As it was at the last of them.
    decayed: f64,
    last_ms: i64,
}

impl Count {
    fn at(&self, policy: &Policy, now_ms: i64) -> f64 {
        self.decayed * decay(policy, now_ms - self.last_ms)
    }

    fn add(&mut self, policy: &Policy, now_ms: i64) {
        if self.all == 0 || now_ms - self.last_ms >= TICK_MS {
            *self = Count { all: self.all + 1, decayed: self.at(policy, now_ms) + 1.0, last_ms: now_ms };
        }
    }
}

fn decay(policy: &Policy, passed_ms: i64) -> f64 {
    (-(passed_ms.max(0) as f64) / policy.half_life_ms as f64).exp2()
}

/// Of a slice, or of a column.
#[derive(Clone, Copy, Debug, Default)]
struct Heat {
    reads: Count,
    changes: Count,
    /// The last look found it above `COMES`.
    was_above: bool,
    hot_since_ms: Option<i64>,
}

impl Heat {
    fn count(&mut self, is_change: bool) -> &mut Count {
        if is_change { &mut self.changes } else { &mut self.reads }
    }

    fn last_ms(&self) -> i64 {
        self.reads.last_ms.max(self.changes.last_ms)
    }

    fn temperature(&self, policy: &Policy, bytes: f64, now_ms: i64) -> f64 {
        let [frequency, recency, size] = policy.weights;
        let accesses = self.reads.at(policy, now_ms) + self.changes.at(policy, now_ms);
        let sum = frequency * accesses / (accesses + HALF_FREQUENCY) + recency * decay(policy, now_ms - self.last_ms())
            - size * bytes / (bytes + HALF_SIZE);
        (sum / (frequency + recency)).max(0.0)
    }
}

/// How a table is cut into slices.
#[derive(Clone, Copy, Debug)]
pub struct Slices {
    pub axis: Axis,
    /// A slice's number is any of its positions without so many bits.
    pub bits: u32,
    /// Of each slice, about.
    pub rows: u64,
    pub bytes: f64,
}

impl Slices {
    /// `None` for rows that are hot anyway.
    fn number(&self, position: i64) -> Option<i64> {
        match self.axis {
            Axis::Whole => Some(0),
            Axis::Time(_) if position == TIMELESS => None,
            Axis::Time(_) | Axis::Rowid => Some(position >> self.bits),
        }
    }

    fn range(&self, number: i64) -> (i64, i64) {
        match self.axis {
            Axis::Whole => (i64::MIN, i64::MAX),
            Axis::Time(_) | Axis::Rowid => (number << self.bits, number << self.bits | ((1 << self.bits) - 1)),
        }
    }
}

#[derive(Debug)]
struct Table {
    cut: Slices,
    slices: BTreeMap<i64, Heat>,
    columns: BTreeMap<String, Heat>,
}

/// What is told of a slice, or of a column.
pub struct Reading {
    pub table: String,
    pub column: Option<String>,
    /// Its first and its last position.
    pub slice: Option<(Axis, (i64, i64))>,
    pub reads: u64,
    pub changes: u64,
    pub last_ms: i64,
    pub temperature: f64,
    pub is_hot: bool,
}

/// The counts of one mirror, by the names of its tables in the source, in lower case.
#[derive(Debug)]
pub struct Thermometer {
    policy: Policy,
    tables: BTreeMap<String, Table>,
}

impl Thermometer {
    pub fn new(policy: Policy) -> Thermometer {
        Thermometer { policy, tables: BTreeMap::new() }
    }

    /// Learns which tables there are. Of others nothing is counted.
    pub fn learn(&mut self, tables: impl Iterator<Item = (String, Slices)>) {
        let mut known = std::mem::take(&mut self.tables);
        for (name, cut) in tables {
            // Rows that are a bit sparser or denser than before are no reason to begin anew.
            let is_near = |bits: u32| cut.axis == Axis::Whole || bits.abs_diff(cut.bits) < 2;
            let table = match known.remove(&name).filter(|table| table.cut.axis == cut.axis && is_near(table.cut.bits))
            {
                Some(table) => Table { cut: Slices { bits: table.cut.bits, ..cut }, ..table },
                None => Table { cut, slices: BTreeMap::new(), columns: BTreeMap::new() },
            };
            self.tables.insert(name, table);
        }
    }

    pub fn count_rows(&mut self, table: &str, positions: impl Iterator<Item = i64>, is_change: bool, now_ms: i64) {
        let Some(table) = self.tables.get_mut(table) else { return };
        let (cut, mut last) = (table.cut, None);
        let slices = positions.filter_map(|position| cut.number(position));
        for slice in slices.filter(|slice| last.replace(*slice) != Some(*slice)) {
            table.slices.entry(slice).or_default().count(is_change).add(&self.policy, now_ms);
        }
    }

    pub fn count_column(&mut self, table: &str, column: &str, is_change: bool, now_ms: i64) {
        if let Some(table) = self.tables.get_mut(table) {
            table.columns.entry(column.to_string()).or_default().count(is_change).add(&self.policy, now_ms);
        }
    }

    /// Decides which slices are hot, among those that `is_old` says of that they are not by their age.
    pub fn look(&mut self, is_old: impl Fn(&str, (i64, i64)) -> bool, now_ms: i64) {
        let policy = self.policy;
        let mut wanted: Vec<(f64, u64, &mut Heat, i64)> = Vec::new();
        for (name, table) in &mut self.tables {
            let old: Vec<bool> = table.slices.keys().map(|slice| is_old(name, table.cut.range(*slice))).collect();
            for (heat, is_old) in table.slices.values_mut().zip(old) {
                let temperature = heat.temperature(&policy, table.cut.bytes, now_ms);
                let was_above = std::mem::replace(&mut heat.was_above, temperature > COMES);
                let rank = match heat.hot_since_ms.take() {
                    _ if !is_old => None,
                    Some(since) if ((now_ms - since) as f64) < STAY * policy.half_life_ms as f64 => Some((2.0, since)),
                    Some(since) => (temperature >= GOES).then_some((temperature + MARGIN, since)),
                    None => (was_above && temperature > COMES).then_some((temperature, now_ms)),
                };
                wanted.extend(rank.map(|(rank, since)| (rank, table.cut.rows, heat, since)));
            }
        }
        wanted.sort_by(|one, other| other.0.total_cmp(&one.0));
        let mut room = policy.rows;
        for (_, rows, heat, since) in wanted {
            if let Some(left) = room.checked_sub(rows) {
                (room, heat.hot_since_ms) = (left, Some(since));
            }
        }
    }

    /// The ranges of a table that the last look has found hot.
    pub fn hot(&self, table: &str) -> Ranges {
        let Some(table) = self.tables.get(table) else { return Ranges::default() };
        table
            .slices
            .iter()
            .filter(|(_, heat)| heat.hot_since_ms.is_some())
            .map(|(slice, _)| table.cut.range(*slice))
            .collect()
    }

    pub fn readings(&self, now_ms: i64) -> Vec<Reading> {
        let of_table = |(name, table): (&String, &Table)| {
            let slices = table
                .slices
                .iter()
                .map(|(slice, heat)| (None, Some((table.cut.axis, table.cut.range(*slice))), table.cut.bytes, heat));
            let columns = table.columns.iter().map(|(column, heat)| (Some(column.clone()), None, 0.0, heat));
            let readings = slices.chain(columns).map(|(column, slice, bytes, heat)| Reading {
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
