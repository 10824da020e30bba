//! Chooses commit times, also when the system clock is wrong. See docs/design/log.md#wrong-clocks.
//!
//! If the clock reads earlier than the last commit, a commit's time is normally raised to that
//! one's.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use maniac_base::Version;
use maniac_log::{CLOCK_TOLERANCE_MS, Log};

use crate::archive::Reach;
use crate::clock_file::ClockFile;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::manifests::manifest::Manifest;
use crate::time_search::may_step_back;

/// The start of 2026. An earlier reading comes from a clock that was reset.
const MIN_PLAUSIBLE_MS: i64 = 1_767_225_600_000;
/// The number of commits with the same raised time that confirm that the clock was ahead.
const CONFIRMING_COMMITS: u64 = 3;

/// The explanation for a clock reading that is earlier than the last commit.
enum ClockVerdict {
    /// The clock was ahead during the last commits, and is right now.
    WasAhead,
    /// The clock is behind now.
    IsBehind,
    /// A decision needs more readings than this one.
    Undecided,
}

/// Keeps commit times from decreasing, except to correct a clock that was ahead.
pub(crate) struct CommitClock {
    log: Arc<Log>,
    epochs: Arc<EpochSet>,
    /// The last clock reading that was found to be slow. It saves a search at each commit.
    slow_clock_ms: AtomicI64,
}

impl CommitClock {
    pub(crate) fn new(epochs: Arc<EpochSet>) -> CommitClock {
        CommitClock {
            log: epochs.log().clone(),
            epochs,
            slow_clock_ms: AtomicI64::new(0),
        }
    }

    /// Returns the time for a commit that follows one at `last_ms`. That is the clock's time,
    /// unless the clock is behind. The caller must not hold the lock of an index.
    pub(crate) fn commit_time(&self, last_ms: i64, is_leader: impl FnOnce() -> bool) -> i64 {
        let now_ms = self.log.disk().now_ms();
        // Skip the search if the reading is at most slightly early, or close to one that was
        // already found to be slow.
        if now_ms >= last_ms.saturating_sub(CLOCK_TOLERANCE_MS)
            || now_ms.abs_diff(self.slow_clock_ms.load(Relaxed)) < CLOCK_TOLERANCE_MS as u64
        {
            return now_ms.max(last_ms);
        }
        match self.judge_clock(now_ms, last_ms) {
            Ok(ClockVerdict::WasAhead) => {
                tracing::warn!(
                    now_ms,
                    last_ms,
                    "the clock was ahead; commit times step back"
                );
                return now_ms;
            }
            Ok(ClockVerdict::Undecided) => {}
            outcome @ (Ok(ClockVerdict::IsBehind) | Err(_)) => {
                let error = outcome.err().map(tracing::field::display);
                tracing::warn!(
                    now_ms,
                    last_ms,
                    error,
                    "the clock is behind the last commit"
                );
                self.slow_clock_ms.store(now_ms, Relaxed);
            }
        }

        // The commit gets a time that may be too early. Record where such commits start, so that
        // pruning does not expire them by that time.
        let clock = ClockFile::read(&self.log);
        // `i64::MAX` means that the start is recorded already. In a cluster, only the leader
        // records it.
        if clock.backdated_until_ms != i64::MAX && (!self.log.is_replica() || is_leader()) {
            let updated = ClockFile {
                backdated: self.log.visible().next(),
                backdated_until_ms: i64::MAX,
                ..clock
            };
            updated.write(&self.log);
        }
        // The file may hold a later reading than the last commit, from when the store was idle.
        last_ms.max(clock.reading_ms)
    }

    /// Decides whether the commits after `now_ms` came from a clock that was ahead.
    fn judge_clock(&self, now_ms: i64, last_ms: i64) -> Result<ClockVerdict, StoreError> {
        const HOUR_MS: i64 = 3_600_000;
        let epoch = self.epochs.current();
        let is_before_creation = now_ms < self.log.created_ms();
        // A reading before the store's creation is wrong, unless it is plausible and the store is a
        // young, standalone one that may itself have been created with a wrong clock.
        if is_before_creation
            && (now_ms < MIN_PLAUSIBLE_MS
                || last_ms - self.log.created_ms() > HOUR_MS
                || self.log.is_replica())
        {
            return Ok(ClockVerdict::IsBehind);
        }
        // Find the time of the first commit after `now_ms`. If that is pruned, the oldest
        // checkpoint stands for it.
        let first_ms = match self.epochs.search_time(&epoch, now_ms, Reach::Local) {
            Err(StoreError::HistoryPruned { oldest, .. }) => {
                Manifest::read(&self.log, oldest)?.time_ms
            }
            search => search?.next_ms().unwrap_or(last_ms),
        };
        // Times may step back only if those commits began further ahead than they have lasted.
        if !may_step_back(now_ms, first_ms, last_ms) {
            return Ok(ClockVerdict::IsBehind);
        }
        // Commits that were raised to the last time stand for earlier readings that agree with this
        // one.
        let earlier = Version(self.log.visible().0.saturating_sub(CONFIRMING_COMMITS));
        let is_confirmed = || {
            self.epochs.containing(&epoch, earlier).is_ok_and(|epoch| {
                epoch
                    .index
                    .read()
                    .entry(earlier.next())
                    .is_some_and(|entry| entry.time_ms == last_ms)
            })
        };
        // If all later commits have one time, they stem from a single reading, and this one is
        // believed.
        if (first_ms == last_ms && !is_before_creation)
            || (self.log.visible().0 >= CONFIRMING_COMMITS && is_confirmed())
        {
            Ok(ClockVerdict::WasAhead)
        } else {
            Ok(ClockVerdict::Undecided)
        }
    }
}
