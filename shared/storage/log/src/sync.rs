//! Group commit, and the background flush for commits that do not wait for an fsync.
//!
//! One thread of each process syncs for the others, and the lock `Sync` selects one process.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use maniac_base::Version;
use maniac_disk::{Condvar, Disk};
use parking_lot::Mutex;

use crate::error::LogError;
use crate::files::LogFiles;
use crate::head::{Head, TruncationCount};
use crate::lock::{LockFile, LockName};
use crate::open_mode::OpenMode;
use crate::segment::{self, Segment};

/// The delay before a `Durability::Normal` commit is synced.
const FLUSH_INTERVAL: Duration = Duration::from_millis(900);
/// The time after which a waiter checks on another process's fsync without being woken.
const SYNC_TIMEOUT: Duration = Duration::from_millis(5);
/// Another process's fsync counts as stalled after this time. That process may be suspended.
const STALLED_SYNC: Duration = Duration::from_secs(1);

/// Makes written entries durable, with one fsync for all threads and processes that wait.
pub(crate) struct Syncer {
    files: Arc<LogFiles>,
    head: Arc<Head>,
    /// The handle for `LockName::Sync`, opened on first use.
    lock: OnceLock<LockFile>,
    state: Mutex<SyncState>,
    /// See [`Log::sync_time`](crate::Log::sync_time). It guards no other memory.
    sync_ns: AtomicU64,
    /// Signalled when `SyncState::running` becomes false.
    done: Condvar,
    /// The cached active segment. After a truncation, its name may belong to another file.
    active: Mutex<Option<(TruncationCount, Arc<Segment>)>>,
    /// The fsync of another process for which this one has last waited.
    awaited: Mutex<Option<AwaitedSync>>,
}

#[derive(Clone, Copy)]
struct AwaitedSync {
    /// The value of `Head::syncs`.
    number: u32,
    /// The time of the first wait, by the monotonic clock.
    since_ns: u64,
}

#[derive(Default)]
struct SyncState {
    /// A thread of this process is syncing, or has stopped syncs.
    running: bool,
    scheduled_flush: Option<ScheduledFlush>,
    /// The log is suspended, so `HEAD` must not be accessed.
    is_suspended: bool,
}

impl Syncer {
    pub(crate) fn new(files: Arc<LogFiles>, head: Arc<Head>) -> Syncer {
        Syncer {
            files,
            head,
            lock: OnceLock::new(),
            state: Mutex::default(),
            sync_ns: AtomicU64::new(u64::MAX),
            done: Condvar::default(),
            active: Mutex::default(),
            awaited: Mutex::default(),
        }
    }

    /// Syncs all written entries. A failed fsync stays recorded in `HEAD` for the next writer.
    pub(crate) fn flush(&self) {
        if self.state.lock().is_suspended {
            return;
        }
        if let Err(error) = self.durable_to(self.head.written(), self.head.truncations()) {
            tracing::warn!(%error, "cannot flush the log");
        }
    }

    /// Disables or enables `flush`. The caller flushes before it suspends the log.
    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        let mut state = self.state.lock();
        state.is_suspended = is_suspended;
        if is_suspended {
            state.scheduled_flush = None;
        }
    }

    /// Returns the segment that entries are appended to, opened for writing.
    pub(crate) fn active_segment(&self) -> Result<Arc<Segment>, LogError> {
        let truncations = self.head.truncations();
        let first = self.head.end().segment;
        let mut active = self.active.lock();
        if let Some((opened_at, segment)) = &*active
            && *opened_at == truncations
            && segment.first == first
        {
            return Ok(segment.clone());
        }
        let segment = Arc::new(self.files.open_segment(first, OpenMode::ReadWrite)?);
        *active = Some((truncations, segment.clone()));
        Ok(segment)
    }

    /// Closes the cached segment, which would stay allocated after it has been pruned.
    pub(crate) fn release_segment(&self) {
        *self.active.lock() = None;
    }

    /// Waits until `version` is synced, and runs the fsync if no other thread or process is doing
    /// so.
    pub(crate) fn durable_to(
        &self,
        version: Version,
        truncations: TruncationCount,
    ) -> Result<(), LogError> {
        let mut state = self.state.lock();
        while !self.is_durable(version, truncations)? {
            if self.head.sync_has_failed() {
                return Err(self.cannot_sync());
            }
            if state.running {
                self.done.wait(&mut state);
                continue;
            }

            // No thread of this process is syncing, so this one does it for all of them.
            state.running = true;
            drop(state);
            // The guard clears `running` and wakes the other threads, even after an error.
            let leading = SyncLeader(self);
            self.sync_for_all(version, truncations)?;
            drop(leading);
            state = self.state.lock();
        }
        Ok(())
    }

    /// Makes the entries up to `version` durable and visible, unless the log belongs to a cluster.
    pub(crate) fn publish_up_to(
        &self,
        version: Version,
        truncations: TruncationCount,
    ) -> Result<(), LogError> {
        if self.head.visible() < version && !self.head.is_replica() {
            self.durable_to(version, truncations)?;
            self.head.publish(version);
        }
        Ok(())
    }

    pub(crate) fn sync_time(&self) -> Duration {
        Duration::from_nanos(self.sync_ns.load(Ordering::Relaxed))
    }

    pub(crate) fn cannot_sync(&self) -> LogError {
        let reason = std::io::Error::other(
            "an fsync of the log has failed; the next transaction tries again",
        );
        LogError::io(self.files.path(), "make the log durable")(reason)
    }

    /// Returns true if `version` is synced, and fails if it was truncated. The durable version is
    /// read before the check for a truncation, because version numbers are reused.
    fn is_durable(&self, version: Version, truncations: TruncationCount) -> Result<bool, LogError> {
        let durable = self.head.durable() >= version;
        if self.head.is_lost(version, truncations) {
            return Err(LogError::Lost {
                path: self.files.path().to_owned(),
                version,
            });
        }
        Ok(durable)
    }

    /// Runs one fsync, or waits briefly for the fsync of another process.
    fn sync_for_all(&self, version: Version, truncations: TruncationCount) -> Result<(), LogError> {
        let lock = self.sync_lock()?;
        if lock.try_lock(LockName::Sync)? {
            let outcome = self.sync_written(version, truncations);
            lock.unlock(LockName::Sync);
            self.head.notify_synced();
            return outcome;
        }

        // The process that holds the lock may be suspended, so sync beside it after a while.
        if self.is_other_sync_stalled() && lock.try_lock(LockName::SpareSync)? {
            let outcome = self.sync_up_to(self.head.written());
            lock.unlock(LockName::SpareSync);
            self.head.notify_synced();
            return outcome;
        }

        // Wait with a timeout, because that process may die without waking its waiters. An error
        // also ends the wait, and the caller's next check reports it.
        let is_over = || {
            self.is_durable(version, truncations).unwrap_or(true)
                || self.head.sync_has_failed()
                || matches!(lock.is_held_elsewhere(LockName::Sync), Ok(false))
        };
        self.head.wait_for_sync(version, SYNC_TIMEOUT, is_over);
        Ok(())
    }

    /// Returns true if no fsync has begun under the lock since this process began to wait, and that
    /// was long ago.
    fn is_other_sync_stalled(&self) -> bool {
        let number = self.head.syncs();
        let now_ns = self.files.disk().monotonic_ns();
        let mut awaited = self.awaited.lock();
        // A new fsync has begun, so the measurement starts again.
        awaited.take_if(|awaited| awaited.number != number);
        let awaited = awaited.get_or_insert(AwaitedSync {
            number,
            since_ns: now_ns,
        });
        Duration::from_nanos(now_ns - awaited.since_ns) >= STALLED_SYNC
    }

    /// Syncs all written entries, unless `version` no longer needs that. The caller holds
    /// `LockName::Sync`.
    fn sync_written(&self, version: Version, truncations: TruncationCount) -> Result<(), LogError> {
        if self.is_durable(version, truncations)? || self.head.sync_has_failed() {
            return Ok(());
        }
        let written = self.head.written();
        // Announce the version, so that waiters can tell whether this fsync covers them.
        self.head.begin_sync(written);
        self.sync_up_to(written)
    }

    /// Syncs the active segment, and marks `written` as durable. The caller has read that version
    /// while holding a lock that excludes truncations.
    fn sync_up_to(&self, written: Version) -> Result<(), LogError> {
        // Earlier segments were synced when they were closed.
        let segment = self.active_segment()?;
        let started = self.files.disk().monotonic_ns();
        self.sync_segment(&segment)?;

        // The estimate falls at once, but rises by at most an eighth.
        let took_ns = self.files.disk().monotonic_ns() - started;
        let estimate_ns = self.sync_ns.load(Ordering::Relaxed);
        let limit_ns = estimate_ns.saturating_add(estimate_ns / 8 + 1);
        self.sync_ns.store(took_ns.min(limit_ns), Ordering::Relaxed);

        // A failed fsync in another process may have marked these pages clean, and then this one
        // proves nothing.
        if !self.head.sync_has_failed() {
            self.head.set_durable(written);
        }
        Ok(())
    }

    fn sync_lock(&self) -> Result<&LockFile, LogError> {
        if let Some(lock) = self.lock.get() {
            return Ok(lock);
        }
        let lock = LockFile::open(&**self.files.disk(), self.files.path())?;
        Ok(self.lock.get_or_init(|| lock))
    }

    /// Waits for any running fsync, and blocks new ones in all processes until the guard is
    /// dropped.
    pub(crate) fn stop_syncs(&self) -> Result<SyncsStopped<'_>, LogError> {
        let lock = self.sync_lock()?;
        let mut state = self.state.lock();
        while state.running {
            self.done.wait(&mut state);
        }
        state.running = true;
        drop(state);
        let leading = SyncLeader(self);
        lock.lock(LockName::Sync)?;
        // Create the guard first, so that `Sync` is released if the second lock fails.
        let stopped = SyncsStopped {
            head: &self.head,
            lock,
            _leading: leading,
        };
        lock.lock(LockName::SpareSync)?;
        Ok(stopped)
    }

    /// Syncs a segment, and records a failure in `HEAD`. Linux marks the pages clean even after a
    /// failure, so a retry would falsely succeed.
    pub(crate) fn sync_segment(&self, segment: &Segment) -> Result<(), LogError> {
        let outcome = segment.sync();
        if let Err(error) = &outcome {
            self.head.set_sync_failed(true);
            tracing::error!(%error, "fsync of the log failed");
        }
        outcome
    }

    /// Rewrites and syncs the active segment after a failed fsync. The caller holds the append
    /// lock.
    pub(crate) fn rewrite(&self) -> Result<(), LogError> {
        let segment = self.active_segment()?;
        let end = self.head.end();
        let mut offset = segment::HEADER;
        // Writing each entry again marks its pages dirty, so that the next fsync stores them.
        while offset < end.position {
            offset += segment.rewrite(offset)?;
        }
        segment.sync()?;
        self.head.set_durable(end.version);
        self.head.set_sync_failed(false);
        Ok(())
    }

    /// Schedules a background flush, unless one is already scheduled.
    pub(crate) fn sync_soon(self: &Arc<Self>) -> Result<(), LogError> {
        let mut state = self.state.lock();
        if state.scheduled_flush.is_none() {
            state.scheduled_flush = Some(ScheduledFlush::start(self)?);
        }
        Ok(())
    }
}

/// Holds the exclusive right to sync within this process.
struct SyncLeader<'a>(&'a Syncer);

impl Drop for SyncLeader<'_> {
    fn drop(&mut self) {
        self.0.state.lock().running = false;
        self.0.done.notify_all();
    }
}

/// Blocks group commits in all processes.
pub(crate) struct SyncsStopped<'a> {
    head: &'a Head,
    lock: &'a LockFile,
    _leading: SyncLeader<'a>,
}

impl Drop for SyncsStopped<'_> {
    fn drop(&mut self) {
        self.lock.unlock(LockName::SpareSync);
        self.lock.unlock(LockName::Sync);
        self.head.notify_synced();
    }
}

/// A thread that flushes once and exits, so that an idle log needs no thread. Dropping this value
/// cancels the flush, so that the thread does not outlive a closed log.
struct ScheduledFlush {
    disk: Arc<dyn Disk>,
    /// Becomes 1 at the cancellation. It guards no other memory.
    cancelled: Arc<AtomicU32>,
}

impl ScheduledFlush {
    fn start(syncer: &Arc<Syncer>) -> Result<ScheduledFlush, LogError> {
        let flush = ScheduledFlush {
            disk: syncer.files.disk().clone(),
            cancelled: Arc::default(),
        };
        let disk = flush.disk.clone();
        let cancelled = flush.cancelled.clone();
        let weak = Arc::downgrade(syncer);
        let run = Box::new(move || flush_later(&*disk, &cancelled, &weak));
        flush
            .disk
            .spawn("maniac-flush", run)
            .map_err(LogError::io(syncer.files.path(), "start the flusher"))?;
        Ok(flush)
    }
}

impl Drop for ScheduledFlush {
    fn drop(&mut self) {
        self.cancelled.store(1, Ordering::Relaxed);
        // A simulated disk starts no thread, and then there is none to wake.
        if Arc::strong_count(&self.cancelled) > 1 {
            self.disk.wake(&self.cancelled, 1);
        }
    }
}

/// Waits for the flush interval, and then syncs the log unless it was cancelled or closed.
fn flush_later(disk: &dyn Disk, cancelled: &AtomicU32, syncer: &Weak<Syncer>) {
    // A spurious wakeup only makes the flush earlier.
    disk.wait(cancelled, 0, FLUSH_INTERVAL);
    if cancelled.load(Ordering::Relaxed) == 0
        && let Some(syncer) = syncer.upgrade()
    {
        // Later commits must schedule another flush, because this one may miss them.
        syncer.state.lock().scheduled_flush = None;
        syncer.flush();
    }
}
