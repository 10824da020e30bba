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
//!
//! With a [`TieringKey`] of `Whole`, the whole table is one slice.

use std::collections::BTreeMap;

use super::key::{NULL_TIME, TieringKey};
use crate::ranges::Ranges;
use maniac_model::config::TemperaturePolicy;
use maniac_model::sql::Name;

/// A slice is promoted when two consecutive evaluations find it above this temperature.
const PROMOTE_ABOVE: f64 = 0.6;
const DEMOTE_BELOW: f64 = 0.2;
/// The minimum time that a promoted slice stays hot, in half-lives.
const MIN_RESIDENCE: f64 = 1.0 / 6.0;
/// A slice displaces a hot slice only if it is warmer by this margin.
const MARGIN: f64 = 0.1;
/// Accesses within this interval count as one, because a query reads a slice in many chunks.
const TICK_MS: i64 = 100;
/// The number of accesses at which the term F is one half.
const HALF_FREQUENCY: f64 = 4.0;
/// The bytes at which the term S is one half.
const HALF_SIZE: f64 = (16 << 20) as f64;
/// The rank of a slice within its minimum residence. It exceeds every temperature with its margin.
const RESIDENT_RANK: f64 = 2.0;

/// An access counter with exponential decay.
#[derive(Clone, Copy, Debug, Default)]
struct AccessCount {
    /// The number of accesses, without decay.
    all: u64,
    /// The decayed count at `last_ms`.
    decayed: f64,
    last_ms: i64,
}

impl AccessCount {
    /// Returns the decayed count at `now_ms`.
    fn at(&self, policy: &TemperaturePolicy, now_ms: i64) -> f64 {
        self.decayed * decay(policy, now_ms - self.last_ms)
    }

    fn add(&mut self, policy: &TemperaturePolicy, now_ms: i64) {
        if self.all == 0 || now_ms - self.last_ms >= TICK_MS {
            *self = AccessCount {
                all: self.all + 1,
                decayed: self.at(policy, now_ms) + 1.0,
                last_ms: now_ms,
            };
        }
    }
}

/// Returns the factor by which a count shrinks in this time.
fn decay(policy: &TemperaturePolicy, passed_ms: i64) -> f64 {
    (-(passed_ms.max(0) as f64) / policy.half_life_ms as f64).exp2()
}

/// The access counters of a slice or a column.
#[derive(Clone, Copy, Debug, Default)]
struct Heat {
    reads: AccessCount,
    changes: AccessCount,
    /// True if the temperature exceeded `PROMOTE_ABOVE` at the last evaluation.
    was_above: bool,
    hot_since_ms: Option<i64>,
}

impl Heat {
    fn count(&mut self, is_change: bool) -> &mut AccessCount {
        if is_change {
            &mut self.changes
        } else {
            &mut self.reads
        }
    }

    fn last_ms(&self) -> i64 {
        self.reads.last_ms.max(self.changes.last_ms)
    }

    /// Takes the slice out of the hot tier, and returns its claim to a place there, if it has one.
    fn claim(
        &mut self,
        policy: &TemperaturePolicy,
        bytes: f64,
        now_ms: i64,
    ) -> Option<HotTierClaim> {
        let temperature = self.temperature(policy, bytes, now_ms);
        let is_above = temperature > PROMOTE_ABOVE;
        let was_above = std::mem::replace(&mut self.was_above, is_above);
        // A slice that is not hot yet needs a high temperature in two consecutive evaluations.
        let Some(hot_since_ms) = self.hot_since_ms.take() else {
            return (was_above && is_above).then_some(HotTierClaim {
                rank: temperature,
                hot_since_ms: now_ms,
            });
        };

        let min_residence_ms = MIN_RESIDENCE * policy.half_life_ms as f64;
        // A hot slice stays for a minimum time, and then until it has cooled down or is displaced.
        let rank = if ((now_ms - hot_since_ms) as f64) < min_residence_ms {
            RESIDENT_RANK
        } else if temperature >= DEMOTE_BELOW {
            temperature + MARGIN
        } else {
            return None;
        };
        Some(HotTierClaim { rank, hot_since_ms })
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

/// A slice's claim to be hot. Claims with higher ranks are granted first.
struct HotTierClaim {
    rank: f64,
    hot_since_ms: i64,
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

    /// Returns the first and the last position of a slice.
    fn range(&self, number: i64) -> (i64, i64) {
        match self.tiering_key {
            TieringKey::Whole => (i64::MIN, i64::MAX),
            TieringKey::Time(_) | TieringKey::Rowid => (
                number << self.bits,
                (number << self.bits) | ((1 << self.bits) - 1),
            ),
        }
    }
}

#[derive(Debug)]
struct TableHeat {
    slicing: Slicing,
    slices: BTreeMap<i64, Heat>,
    columns: BTreeMap<String, Heat>,
}

/// The access statistics of a slice or a column.
pub struct AccessStats {
    /// The table's lowercase source name.
    pub table: Name,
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
    tables: BTreeMap<Name, TableHeat>,
}

impl AccessTracker {
    pub fn new(policy: TemperaturePolicy) -> AccessTracker {
        AccessTracker {
            policy,
            tables: BTreeMap::new(),
        }
    }

    /// Sets the tables to track. Accesses to other tables are ignored.
    pub fn set_tables(&mut self, tables: impl Iterator<Item = (Name, Slicing)>) {
        let mut previous = std::mem::take(&mut self.tables);
        for (name, slicing) in tables {
            // Keep the counters if the key density has changed only slightly.
            let is_similar = |old: Slicing| {
                let is_near =
                    slicing.tiering_key == TieringKey::Whole || old.bits.abs_diff(slicing.bits) < 2;
                old.tiering_key == slicing.tiering_key && is_near
            };
            let table = match previous.remove(&name) {
                Some(table) if is_similar(table.slicing) => TableHeat {
                    slicing: Slicing {
                        bits: table.slicing.bits,
                        ..slicing
                    },
                    ..table
                },
                _ => TableHeat {
                    slicing,
                    slices: BTreeMap::new(),
                    columns: BTreeMap::new(),
                },
            };
            self.tables.insert(name, table);
        }
    }

    /// Counts a read or a change of each slice that contains one of the positions.
    pub fn count_rows(
        &mut self,
        table: &Name,
        positions: impl Iterator<Item = i64>,
        is_change: bool,
        now_ms: i64,
    ) {
        let Some(table) = self.tables.get_mut(table) else {
            return;
        };
        let slicing = table.slicing;
        let mut previous_slice = None;
        for slice in positions.filter_map(|position| slicing.number(position)) {
            // Consecutive rows are usually in the same slice, which needs only one lookup.
            if previous_slice == Some(slice) {
                continue;
            }
            previous_slice = Some(slice);
            let heat = table.slices.entry(slice).or_default();
            heat.count(is_change).add(&self.policy, now_ms);
        }
    }

    pub(crate) fn count_column(
        &mut self,
        table: &Name,
        column: &str,
        is_change: bool,
        now_ms: i64,
    ) {
        if let Some(table) = self.tables.get_mut(table) {
            let heat = table.columns.entry(column.to_string()).or_default();
            heat.count(is_change).add(&self.policy, now_ms);
        }
    }

    /// Chooses the hot slices among those for which `is_old` returns true.
    pub fn evaluate(&mut self, is_old: impl Fn(&Name, (i64, i64)) -> bool, now_ms: i64) {
        let policy = self.policy;
        let mut candidates: Vec<(HotTierClaim, u64, &mut Heat)> = Vec::new();
        for (name, table) in &mut self.tables {
            let slicing = table.slicing;
            for (slice, heat) in &mut table.slices {
                // A young slice is hot anyway and needs no place, but its state is still updated.
                let claim = heat.claim(&policy, slicing.bytes, now_ms);
                if is_old(name, slicing.range(*slice))
                    && let Some(claim) = claim
                {
                    candidates.push((claim, slicing.rows, heat));
                }
            }
        }

        // Grant the claims by rank, as far as they fit.
        candidates.sort_by(|(one, ..), (other, ..)| other.rank.total_cmp(&one.rank));
        let mut capacity = policy.rows;
        for (claim, rows, heat) in candidates {
            if rows <= capacity {
                capacity -= rows;
                heat.hot_since_ms = Some(claim.hot_since_ms);
            }
        }
    }

    /// Returns the ranges that the last evaluation chose as hot.
    pub fn hot(&self, table: &Name) -> Ranges {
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

    /// Returns the statistics of every slice and column that has been accessed.
    pub fn stats(&self, now_ms: i64) -> Vec<AccessStats> {
        let mut stats = Vec::new();
        for (name, table) in &self.tables {
            let slicing = table.slicing;
            let stats_of = |heat: &Heat, bytes: f64| AccessStats {
                table: name.clone(),
                column: None,
                slice: None,
                reads: heat.reads.all,
                changes: heat.changes.all,
                last_ms: heat.last_ms(),
                temperature: heat.temperature(&self.policy, bytes, now_ms),
                is_hot: heat.hot_since_ms.is_some(),
            };
            for (slice, heat) in &table.slices {
                stats.push(AccessStats {
                    slice: Some((slicing.tiering_key, slicing.range(*slice))),
                    ..stats_of(heat, slicing.bytes)
                });
            }
            // A column has no size that would lower its temperature.
            for (column, heat) in &table.columns {
                stats.push(AccessStats {
                    column: Some(column.clone()),
                    ..stats_of(heat, 0.0)
                });
            }
        }
        stats
    }
}

#[cfg(test)]
#[path = "temperature_tests.rs"]
mod tests;
