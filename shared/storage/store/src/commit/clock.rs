//! Chooses commit times, also when the system clock is wrong. See docs/design/log.md#wrong-clocks.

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
        if now_ms >= last_ms.saturating_sub(CLOCK_TOLERANCE_MS)
            || now_ms.abs_diff(self.slow_clock_ms.load(Relaxed)) < CLOCK_TOLERANCE_MS as u64
        {
            return now_ms.max(last_ms);
        }
        match self.was_clock_ahead(now_ms, last_ms) {
            Ok(Some(true)) => {
                tracing::warn!(
                    now_ms,
                    last_ms,
                    "the clock was ahead; commit times step back"
                );
                return now_ms;
            }
            Ok(None) => {}
            outcome @ (Ok(Some(false)) | Err(_)) => {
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
        let clock = ClockFile::read(&self.log);
        if clock.backdated_until_ms != i64::MAX && (!self.log.is_replica() || is_leader()) {
            ClockFile {
                backdated: self.log.visible().next(),
                backdated_until_ms: i64::MAX,
                ..clock
            }
            .write(&self.log);
        }
        last_ms.max(clock.reading_ms)
    }

    /// Decides whether the commits after `now_ms` came from a clock that was ahead. Returns `None`
    /// if that needs more readings than this one.
    fn was_clock_ahead(&self, now_ms: i64, last_ms: i64) -> Result<Option<bool>, StoreError> {
        const HOUR_MS: i64 = 3_600_000;
        let epoch = self.epochs.current();
        let is_before_creation = now_ms < self.log.created_ms();
        if is_before_creation
            && (now_ms < MIN_PLAUSIBLE_MS
                || last_ms - self.log.created_ms() > HOUR_MS
                || self.log.is_replica())
        {
            return Ok(Some(false));
        }
        let first_ms = match self.epochs.search_time(&epoch, now_ms, Reach::Local) {
            Err(StoreError::HistoryPruned { oldest, .. }) => {
                Manifest::read(&self.log, oldest)?.time_ms
            }
            search => search?.next_ms().unwrap_or(last_ms),
        };
        if !may_step_back(now_ms, first_ms, last_ms) {
            return Ok(Some(false));
        }
        // Commits that were raised to the last time stand for earlier readings that agree with this
        // one.
        let earlier = Version(self.log.visible().0.saturating_sub(3));
        let is_confirmed = || {
            self.epochs.containing(&epoch, earlier).is_ok_and(|epoch| {
                epoch
                    .index
                    .read()
                    .entry(earlier.next())
                    .is_some_and(|entry| entry.time_ms == last_ms)
            })
        };
        Ok(((first_ms == last_ms && !is_before_creation)
            || (self.log.visible().0 >= 3 && is_confirmed()))
        .then_some(true))
    }
}
