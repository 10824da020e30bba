//! Decides when a writer keeps its place at the front of the write queue between two commits.
//!
//! Passing the lock to another process costs several commits: a context switch, and caches that
//! are stale. A writer that commits in a loop therefore gets a time slice. A writer that pauses
//! gets none, because the lock would be idle meanwhile. Times are monotonic nanoseconds.

use std::time::Duration;

/// A writer that requests the lock within this time of releasing it has returned promptly.
const PROMPT_NS: u64 = 100_000;
/// The prompt returns that earn time slices, and that one pause cancels. They outweigh the time for
/// which the lock is idle when the writer does not return.
const MIN_CREDIT: u32 = 16;
const MAX_CREDIT: u32 = 4 * MIN_CREDIT;
/// The longest time slice.
pub(super) const MAX_SLICE_NS: u64 = 8_000_000;
/// The slices of all queued writers together last at most this long.
const MAX_ROUND_NS: u64 = 64_000_000;
/// A slower fsync is always shared with other writers.
const MAX_SYNC_NS: u64 = 250_000;

/// One writer's history of returns, and its current slice.
#[derive(Default)]
pub(super) struct TimeSlice {
    /// Rises by one with each prompt return, and falls by `MIN_CREDIT` with each pause.
    credit: u32,
    /// The end of the last transaction, until the next request.
    released: Option<u64>,
    /// The end of the current slice, if there is one.
    end: Option<u64>,
    start: u64,
    /// The transactions that have ended in the current slice.
    transactions: u32,
}

impl TimeSlice {
    /// Records the end of a write transaction.
    pub(crate) fn released(&mut self, now: u64) {
        self.released = Some(now);
        self.transactions = self.transactions.saturating_add(1);
    }

    /// Records a request for the lock. Returns true if a pause has ended a slice.
    pub(crate) fn requested(&mut self, now: u64) -> bool {
        // No transaction has ended since the last request, so there is no pause to measure.
        let Some(released) = self.released.take() else {
            return false;
        };
        let is_prompt = now - released < PROMPT_NS;
        if is_prompt {
            self.credit = MAX_CREDIT.min(self.credit + 1);
            false
        } else {
            self.credit = self.credit.saturating_sub(MIN_CREDIT);
            self.end.take().is_some()
        }
    }

    /// Starts a slice if the writer has earned one. Returns false if none is running.
    pub(crate) fn acquired(&mut self, now: u64, queued: u32) -> bool {
        if self.end.is_none() && self.credit >= MIN_CREDIT {
            self.start = now;
            self.transactions = 0;
            self.end = Some(now + MAX_SLICE_NS.min(MAX_ROUND_NS / u64::from(queued.max(1))));
        }
        self.is_running(now)
    }

    pub(crate) fn is_running(&self, now: u64) -> bool {
        self.end.is_some_and(|end| now < end)
    }

    pub(crate) fn is_first_transaction(&self) -> bool {
        self.transactions == 0
    }

    /// Returns true if the writer should keep the lock during an fsync, because sharing it would
    /// take longer. The first transaction of a slice shows what the next writer would need.
    pub(crate) fn includes_sync(&self, now: u64, sync: Duration) -> bool {
        self.is_running(now) && sync < Duration::from_nanos(MAX_SYNC_NS.min(now - self.start))
    }

    pub(crate) fn end(&mut self) {
        self.end = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1,000 commits leave the lock idle, and how many run in a slice.
    fn run(commits_between_pauses: u64) -> (u32, u32) {
        let mut slice = TimeSlice::default();
        let mut now = 0;
        let mut idle = 0;
        let mut in_slice = 0;
        for commit in 1..=1000 {
            idle += u32::from(slice.requested(now));
            in_slice += u32::from(slice.acquired(now, 8));
            slice.released(now);
            now += if commit % commits_between_pauses == 0 {
                PROMPT_NS
            } else {
                1
            };
        }
        (idle, in_slice)
    }

    #[test]
    fn only_long_series_of_commits_earn_a_slice() {
        assert_eq!(
            [1, 2, 16, 100, 1000].map(run),
            [(0, 0), (0, 0), (0, 0), (9, 984), (0, 984)]
        );
    }

    #[test]
    fn an_fsync_is_shared_unless_it_is_faster_than_a_change_of_writers() {
        let mut slice = TimeSlice {
            credit: MAX_CREDIT,
            ..TimeSlice::default()
        };
        assert!(slice.acquired(0, 2));
        for (transaction_us, sync_us, is_kept) in [
            (150, 100, true),
            (50, 100, false),
            (2000, 1000, false),
            (9000, 1, false),
        ] {
            assert_eq!(
                slice.includes_sync(transaction_us * 1000, Duration::from_micros(sync_us)),
                is_kept
            );
        }
    }

    #[test]
    fn a_slice_is_shorter_in_a_longer_queue_and_is_not_extended() {
        for (queued, length) in [(2, 8_000_000), (8, 8_000_000), (64, 1_000_000)] {
            let mut slice = TimeSlice {
                credit: MAX_CREDIT,
                ..TimeSlice::default()
            };
            assert_eq!(
                [0, length - 1, length].map(|now| slice.acquired(now, queued)),
                [true, true, false]
            );
        }
    }
}
