//! Runs automatic checkpoints and re-encryption in rate-limited background threads.
//!
//! The schedulers own the timing and the failure state, and are given the work as a function. A
//! sleeping thread holds only a weak reference, so it does not keep the store open.

use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use maniac_base::Version;
use maniac_disk::{Disk, threads};
use maniac_log::Log;
use parking_lot::Mutex;

use crate::error::StoreError;
use crate::retention::STEPS;

/// A pause lasts this many times as long as the preceding step, which limits a background task to
/// a fifth of one processor.
pub(crate) const PAUSE_FACTOR: u32 = 4;
const MIN_CHECKPOINT_PAUSE: Duration = Duration::from_millis(50);
const MIN_REENCRYPTION_PAUSE: Duration = Duration::from_millis(10);
const CHECKPOINT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The failure of an automatic checkpoint.
struct CheckpointFailure {
    /// The time of the failure, by the monotonic clock.
    at_ns: u64,
    message: String,
}

/// Runs at most one automatic checkpoint at a time in this process.
#[derive(Default)]
pub(crate) struct CheckpointScheduler {
    running: AtomicBool,
    /// The earliest start of the next checkpoint, by the monotonic clock.
    next_start_ns: AtomicU64,
    /// The failure of the last checkpoint, if it failed.
    failure: Mutex<Option<CheckpointFailure>>,
    /// A checkpoint before this version should be replaced when the store is closed.
    due_at_close: AtomicU64,
    /// The MiB of log after the newest checkpoint when the free space was last measured.
    measured_at_mib: AtomicU64,
    free_bytes: AtomicU64,
}

impl CheckpointScheduler {
    /// Runs `checkpoint` in a new thread after the current pause, unless such a thread exists.
    pub(crate) fn spawn<S: Send + Sync + 'static>(
        self: &Arc<Self>,
        disk: &Arc<dyn Disk>,
        store: &Arc<S>,
        checkpoint: fn(&Arc<S>),
    ) {
        if self.running.swap(true, AcqRel) {
            return;
        }
        let scheduler = self.clone();
        let store = Arc::downgrade(store);
        let clock = disk.clone();
        let pause = Duration::from_nanos(
            self.next_start_ns
                .load(Acquire)
                .saturating_sub(clock.monotonic_ns()),
        );
        let run = Box::new(move || {
            if !pause.is_zero() {
                clock.sleep(pause);
            }
            if let Some(store) = store.upgrade() {
                let began = clock.monotonic_ns();
                // Record a panic as a failure, so that `running` is still cleared below.
                if let Err(panic) = threads::catch(|| checkpoint(&store)) {
                    *scheduler.failure.lock() = Some(CheckpointFailure {
                        at_ns: clock.monotonic_ns(),
                        message: panic,
                    });
                }
                let ended = clock.monotonic_ns();
                let pause =
                    (Duration::from_nanos(ended - began) * PAUSE_FACTOR).max(MIN_CHECKPOINT_PAUSE);
                scheduler
                    .next_start_ns
                    .store(ended + pause.as_nanos() as u64, Release);
                scheduler.running.store(false, Release);
            }
        });
        if let Err(error) = disk.spawn("maniac-checkpoint", run) {
            tracing::warn!(%error, "cannot start the checkpoint thread; the next commit retries");
            self.running.store(false, Release);
        }
    }

    /// Returns true if `log_bytes` after the newest checkpoint are an eighth of the free space or
    /// more. `measure` returns the free bytes, and is called once for each MiB of log.
    pub(crate) fn is_short_of_space(&self, log_bytes: u64, measure: impl FnOnce() -> u64) -> bool {
        let mib = log_bytes >> 20;
        if self.measured_at_mib.load(Acquire) != mib {
            let free_bytes = if mib > 0 { measure() } else { u64::MAX };
            self.free_bytes.store(free_bytes, Release);
            self.measured_at_mib.store(mib, Release);
        }
        mib > 0 && log_bytes >= self.free_bytes.load(Acquire) / STEPS
    }

    pub(crate) fn due_at_close(&self) -> Version {
        Version(self.due_at_close.load(Acquire))
    }

    pub(crate) fn set_due_at_close(&self, version: Version) {
        self.due_at_close.store(version.0, Release);
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.load(Acquire)
    }

    /// Records the error of an automatic checkpoint, or `None` if it succeeded.
    pub(crate) fn record_outcome(&self, disk: &dyn Disk, error: Option<StoreError>) {
        if let Some(error) = &error {
            tracing::error!(%error, "automatic checkpoint failed");
        }
        let failure = error.map(|error| CheckpointFailure {
            at_ns: disk.monotonic_ns(),
            message: error.to_string(),
        });
        *self.failure.lock() = failure;
    }

    /// Returns true if the last checkpoint failed and it is too early to retry.
    pub(crate) fn failed_recently(&self, disk: &dyn Disk) -> bool {
        let is_recent = |failure: &CheckpointFailure| {
            Duration::from_nanos(disk.monotonic_ns() - failure.at_ns) < CHECKPOINT_RETRY_DELAY
        };
        self.failure.lock().as_ref().is_some_and(is_recent)
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        self.failure
            .lock()
            .as_ref()
            .map(|failure| failure.message.clone())
    }
}

/// Re-encrypts one file of a store, and returns true if more may remain.
type ReencryptionStep<S> = fn(&Arc<S>) -> Result<bool, StoreError>;

/// Runs at most one re-encryption thread at a time in this process.
///
/// An append resumes an unfinished key rotation, and a rotation appends entries. The step is set
/// when the store is opened, so that `Appender` does not depend on `KeyRotation`.
pub(crate) struct ReencryptionScheduler<S> {
    /// Remains set after a failure, so that this process does not retry in the background.
    running: Arc<AtomicBool>,
    step: ReencryptionStep<S>,
}

impl<S: Send + Sync + 'static> ReencryptionScheduler<S> {
    pub(crate) fn new(step: ReencryptionStep<S>) -> Self {
        ReencryptionScheduler {
            running: Arc::default(),
            step,
        }
    }

    /// Starts the thread if a key rotation is unfinished.
    pub(crate) fn spawn_if_due(&self, log: &Log, store: &Arc<S>) {
        let is_due = log.keys().is_some_and(|keys| keys.is_rotation_due()) && log.is_writable();
        if !is_due || self.running.swap(true, AcqRel) {
            return;
        }
        let store = Arc::downgrade(store);
        let disk = log.disk().clone();
        let running = self.running.clone();
        let step = self.step;
        let run = Box::new(move || {
            while let Some(store) = store.upgrade() {
                let began = disk.monotonic_ns();
                let has_more = match step(&store) {
                    Ok(has_more) => has_more,
                    Err(error) => {
                        tracing::error!(%error, "background re-encryption failed; this process will not retry");
                        return;
                    }
                };
                if !has_more {
                    running.store(false, Release);
                    return;
                }
                // Do not keep the store open during the pause.
                drop(store);
                let elapsed = Duration::from_nanos(disk.monotonic_ns() - began);
                disk.sleep((elapsed * PAUSE_FACTOR).max(MIN_REENCRYPTION_PAUSE));
            }
        });
        if let Err(error) = log.disk().spawn("maniac-rekey", run) {
            tracing::warn!(%error, "cannot start the re-encryption thread; the next commit retries");
            self.running.store(false, Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_that_panics_is_a_failure_and_can_be_retried() {
        let scheduler = Arc::<CheckpointScheduler>::default();
        let store = Arc::new(());
        let disk: Arc<dyn Disk> = Arc::new(maniac_disk::os::Os);
        scheduler.spawn(&disk, &store, |_| panic!("injected"));
        while Arc::strong_count(&scheduler) > 1 {
            disk.sleep(Duration::from_millis(1));
        }
        assert!(!scheduler.is_running());
        assert!(
            scheduler
                .last_error()
                .unwrap()
                .contains("\"maniac-checkpoint\" has panicked")
        );
    }

    #[test]
    fn free_space_is_measured_once_for_each_mib_of_log() {
        let scheduler = CheckpointScheduler::default();
        let capacity = 40 << 20;
        let mut measurements = 0;
        let mut is_due = |bytes: &u64| {
            scheduler.is_short_of_space(*bytes, || {
                measurements += 1;
                capacity - bytes
            })
        };
        assert_eq!(
            (0..capacity).step_by(1 << 18).find(&mut is_due),
            Some(18 << 18)
        );
        assert!(!is_due(&1000), "a checkpoint has been written");
        assert_eq!(measurements, 4);
    }
}
