//! Counts the tables that a mirror has written again.

use std::collections::BTreeMap;
use std::time::Instant;

use maniac_model::reload::ReloadReason;

/// The loads of tables that have committed since the attach, apart from a new mirror's first ones.
#[derive(Clone, Debug, Default)]
pub struct Reloads {
    counts: BTreeMap<ReloadReason, u64>,
    last: Option<LastReload>,
}

/// The later of two reloads is the greater one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LastReload {
    ended: Instant,
    table: String,
    reason: ReloadReason,
}

impl Reloads {
    pub(crate) fn record(&mut self, table: &str, reason: ReloadReason) {
        *self.counts.entry(reason).or_default() += 1;
        self.last = Some(LastReload {
            ended: Instant::now(),
            table: table.to_owned(),
            reason,
        });
    }

    /// Adds the reloads of another tier.
    pub fn add(&mut self, other: &Reloads) {
        for (reason, count) in other.counts() {
            *self.counts.entry(reason).or_default() += count;
        }
        if other.last > self.last {
            self.last.clone_from(&other.last);
        }
    }

    /// Returns each reason that has occurred, with its number of reloads.
    pub fn counts(&self) -> impl Iterator<Item = (ReloadReason, u64)> {
        self.counts.iter().map(|(reason, count)| (*reason, *count))
    }

    /// Returns the name in the mirror of the table that was reloaded last, and the reason.
    pub fn last(&self) -> Option<(&str, ReloadReason)> {
        let last = self.last.as_ref()?;
        Some((&last.table, last.reason))
    }
}
