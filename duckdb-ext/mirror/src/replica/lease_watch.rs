//! Decides from successive reads of the writer's row whether the writer is gone. It reads no clock.

use std::time::{Duration, Instant};

use maniac_sink::ReplicaRow;

/// The time between two renewals of a replica's row.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// A lease expires when it has not been renewed for this long.
pub(super) const LEASE_TIME: Duration = Duration::from_secs(15);
/// An outage of PostgreSQL lets every lease expire. A standby therefore also watches the row for
/// this long, in which a living writer would renew it.
const WATCH_TIME: Duration = Duration::from_secs(5);

/// Remembers for how long the writer's row has been seen unchanged.
#[derive(Default)]
pub(super) struct LeaseWatch {
    /// The writer, its number of renewals, and the time of the last read.
    last_read: Option<(String, i64, Instant)>,
    unchanged_for: Duration,
    /// True if the present writer has renewed its row between two reads.
    pub has_seen_renewal: bool,
}

impl LeaseWatch {
    /// Records a read of the writer's row. Returns true if the writer is gone.
    pub(super) fn observe(&mut self, writer: &ReplicaRow, now: Instant) -> bool {
        let read = (writer.replica.clone(), writer.renewals, now);
        match self.last_read.replace(read) {
            Some((replica, renewals, read_at)) if replica == writer.replica => {
                if renewals == writer.renewals {
                    // After a longer time between two reads, PostgreSQL may have been away.
                    self.unchanged_for += (now - read_at).min(RENEWAL_INTERVAL);
                } else {
                    self.unchanged_for = Duration::ZERO;
                    self.has_seen_renewal = true;
                }
            }
            _ => {
                self.unchanged_for = Duration::ZERO;
                self.has_seen_renewal = false;
            }
        }
        writer.age >= LEASE_TIME && self.unchanged_for >= WATCH_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each read is its time, the writer, its renewals and its age, in seconds. Returns the time
    /// of the first read after which the writer is gone.
    fn gone_at(reads: impl IntoIterator<Item = (u64, &'static str, i64, u64)>) -> Option<u64> {
        let start = Instant::now();
        let mut watch = LeaseWatch::default();
        let mut reads = reads.into_iter();
        let gone = reads.find(|&(time, replica, renewals, age)| {
            let row = ReplicaRow {
                replica: replica.into(),
                renewals,
                age: Duration::from_secs(age),
                ..ReplicaRow::default()
            };
            watch.observe(&row, start + Duration::from_secs(time))
        });
        gone.map(|(time, ..)| time)
    }

    #[test]
    fn a_killed_writer_is_gone_when_its_lease_has_expired() {
        assert_eq!(gone_at((0..60).map(|time| (time, "a", 7, time))), Some(15));
    }

    #[test]
    fn a_writer_that_renews_stays() {
        let reads = (0..60).map(|time| (time, "a", time as i64, 0));
        assert_eq!(gone_at(reads), None);
    }

    #[test]
    fn a_writer_gets_time_to_renew_after_an_outage() {
        let before = (0..3).map(|time| (time, "a", 7, time));
        let after = (100..110).map(|time| (time, "a", 7, time));
        assert_eq!(gone_at(before.chain(after)), Some(102));
        assert_eq!(gone_at((0..9).map(|time| (time, "a", 7, 99))), Some(5));
    }

    #[test]
    fn another_writer_is_watched_from_the_start() {
        let first = (0..5).map(|time| (time, "a", 7, 99));
        let second = (5..20).map(|time| (time, "b", 7, 99));
        assert_eq!(gone_at(first.chain(second)), Some(10));
    }
}
