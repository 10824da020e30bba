//! Finds the version at a time in a log whose clock was not always right.
//!
//! Commit times do not decrease, with one exception: they step back after a run of commits from a
//! clock that was ahead. See docs/design/log.md#wrong-clocks.

use maniac_base::Version;
use maniac_log::CLOCK_TOLERANCE_MS;

use crate::error::StoreError;
use crate::version_ref::time_text;

/// Searches commits, in log order, for the last one at or before a time. Times are ms since 1970.
pub struct TimeSearch {
    wanted_ms: i64,
    /// The last commit at or before the wanted time, and its time.
    best: Version,
    best_ms: i64,
    /// The time of that commit's successor.
    next: Option<i64>,
    /// The time from which the log stepped back to that commit.
    stepped_from: Option<i64>,
    /// A later commit has shown that the time of the successor is wrong.
    is_next_wrong: bool,
    /// The time of the last visited commit.
    last_ms: i64,
}

impl TimeSearch {
    /// Starts after a commit. That one or a later one must not be after `wanted`.
    pub fn new(wanted: i64, start: (Version, i64)) -> TimeSearch {
        let (version, time_ms) = start;
        TimeSearch {
            wanted_ms: wanted,
            best: version,
            best_ms: time_ms,
            next: None,
            stepped_from: None,
            is_next_wrong: false,
            last_ms: time_ms,
        }
    }

    /// Examines the next commit.
    pub fn visit(&mut self, version: Version, time_ms: i64) {
        if time_ms > self.wanted_ms {
            let next_ms = *self.next.get_or_insert(time_ms);
            // The log has stepped back, to a time that is still after the wanted one.
            if time_ms < next_ms {
                self.is_next_wrong = true;
            }
            self.last_ms = time_ms;
            return;
        }

        // This commit is the new best match, so the search starts again from it.
        // Commits with equal times share one step back, so keep what the first of them has
        // recorded.
        let stepped_from = if time_ms == self.last_ms {
            self.stepped_from
        } else if self.last_ms > self.wanted_ms {
            Some(self.last_ms)
        } else {
            None
        };
        *self = TimeSearch {
            stepped_from,
            ..TimeSearch::new(self.wanted_ms, (version, time_ms))
        };
    }

    /// Returns true if no later commit can change the result.
    pub fn is_complete(&self) -> bool {
        // The result is final once the commits after it have lasted too long to be a jump of the
        // clock.
        self.next
            .is_some_and(|next| !may_step_back(self.best_ms, next, self.last_ms))
    }

    /// Returns the best match so far.
    pub fn found(&self) -> Version {
        self.best
    }

    /// Fails if the wanted time precedes the resync `next`, unless the commit that was found has
    /// exactly that time.
    ///
    /// # Errors
    /// `InGap`, which names the version `before` the gap.
    pub fn refuse_gap(&self, before: Version, next: Version) -> Result<(), StoreError> {
        if self.best_ms == self.wanted_ms {
            return Ok(());
        }
        Err(StoreError::InGap {
            asked: time_text(self.wanted_ms),
            before,
            after: next,
        })
    }

    /// Returns the time of the commit after the one that was found.
    pub fn next_ms(&self) -> Option<i64> {
        self.next
    }

    /// Returns the version that was current at the wanted time.
    ///
    /// # Errors
    /// `WrongClock` if the answer depends on a commit whose time is wrong.
    pub fn finish(&self, now_ms: i64) -> Result<Version, StoreError> {
        let is_next_in_future = self
            .next
            .is_some_and(|next| next > now_ms.saturating_add(CLOCK_TOLERANCE_MS));
        // If time has reached the point from which the log stepped back, either side of that step
        // may be the wrong one.
        let is_step_ambiguous = self
            .stepped_from
            .is_some_and(|from| self.next.unwrap_or(now_ms) >= from);
        if self.is_next_wrong || is_next_in_future || is_step_ambiguous {
            Err(StoreError::WrongClock {
                asked: time_text(self.wanted_ms),
                near: self.best,
            })
        } else {
            Ok(self.best)
        }
    }
}

/// Returns true if the commits from `first_ms` to `last_ms` lie further ahead of `time_ms` than
/// they have lasted. Only then may the log step back to `time_ms`.
pub(crate) fn may_step_back(time_ms: i64, first_ms: i64, last_ms: i64) -> bool {
    first_ms.saturating_sub(time_ms) > last_ms.saturating_sub(first_ms).max(CLOCK_TOLERANCE_MS)
}

/// Returns the time that retention counts from, given the clock readings that the store has
/// recorded. The clock is believed only up to `margin_ms` after one that is at least that old, so
/// a clock that is briefly ahead expires versions at most `margin_ms` early.
pub(crate) fn confirmed_time(
    now_ms: i64,
    margin_ms: i64,
    recorded: impl Iterator<Item = i64>,
) -> i64 {
    recorded
        .map(|time| time.saturating_add(margin_ms))
        .filter(|time| *time <= now_ms)
        .max()
        .unwrap_or(now_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn search(hours: &[i64], wanted: i64, now: i64) -> Option<u64> {
        let mut search = TimeSearch::new(wanted * HOUR, (Version(0), 0));
        for (version, hour) in (1..).zip(hours) {
            search.visit(Version(version), hour * HOUR);
        }
        search.finish(now * HOUR).ok().map(|version| version.0)
    }

    #[test]
    fn only_the_times_around_a_wrong_commit_are_in_doubt() {
        for now in [10, 2000] {
            let found = [3, 5, 7, 9].map(|wanted| search(&[2, 4, 1000, 6, 8], wanted, now));
            assert_eq!(found, [Some(1), None, Some(4), Some(5)]);
        }
        assert_eq!(
            search(&[2, 1000], 5, 10),
            None,
            "the last commit is in the future"
        );
        assert_eq!(
            search(&[2, 50, 20, 52], 30, 60),
            None,
            "either 50 or 20 may be wrong"
        );
    }
}
