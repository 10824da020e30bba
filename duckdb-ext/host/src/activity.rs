//! Shows other threads what a [session](crate::Session) is working on, and lets them interrupt it.

#![allow(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use libduckdb_sys as ffi;
use parking_lot::Mutex;

/// A statement is overdue after this time, unless its duration depends on the amount of data.
const MAX_STATEMENT_TIME: Duration = Duration::from_secs(30);
const MAX_BULK_STATEMENT_TIME: Duration = Duration::from_mins(15);

/// The work that a session is running, which it has [announced](crate::Session::announce) with a
/// label.
#[derive(Default)]
pub struct Activity {
    /// The labelled work, if there is any.
    running: Mutex<Option<Running>>,
    last_progress: Mutex<Option<Instant>>,
    /// Each guard of [`Activity::bulk_work`] holds a reference.
    bulk: Arc<()>,
    loaded_rows: AtomicU64,
    is_losing_commits: AtomicBool,
}

struct Running {
    label: String,
    since: Instant,
    connection: ffi::duckdb_connection,
}

// SAFETY: the connection is used only for `duckdb_interrupt`, which any thread may call.
unsafe impl Send for Running {}

/// Ends the activity when it is dropped.
pub struct ActivityGuard(Arc<Activity>);

impl Activity {
    /// Publishes `label` as the running work, until the guard is dropped.
    ///
    /// # Safety
    /// `connection` stays open until `end` is called.
    pub(super) unsafe fn begin(
        self: &Arc<Self>,
        label: &str,
        connection: ffi::duckdb_connection,
    ) -> ActivityGuard {
        *self.running.lock() = Some(Running {
            label: label.into(),
            since: Instant::now(),
            connection,
        });
        ActivityGuard(self.clone())
    }

    pub(super) fn end(&self) {
        *self.running.lock() = None;
    }

    /// Returns the label and the duration of the current activity.
    pub fn current(&self) -> Option<(String, Duration)> {
        self.running
            .lock()
            .as_ref()
            .map(|running| (running.label.clone(), running.since.elapsed()))
    }

    /// Records that the session is not waiting now. Each new statement does so.
    pub fn record_progress(&self) {
        *self.last_progress.lock() = Some(Instant::now());
    }

    /// Counts rows that the session has read for the load of a table.
    pub fn add_loaded_rows(&self, rows: u64) {
        self.loaded_rows.fetch_add(rows, Ordering::Relaxed);
    }

    /// Returns the sum of [`Activity::add_loaded_rows`], which shows that a long batch advances.
    pub fn loaded_rows(&self) -> u64 {
        self.loaded_rows.load(Ordering::Relaxed)
    }

    /// Records whether another writer of a lake has committed before the session's last commit.
    pub fn set_losing_commits(&self, is_losing: bool) {
        self.is_losing_commits.store(is_losing, Ordering::Relaxed);
    }

    /// Returns the last value of [`Activity::set_losing_commits`].
    pub fn is_losing_commits(&self) -> bool {
        self.is_losing_commits.load(Ordering::Relaxed)
    }

    /// Declares that statements may take minutes, until the result is dropped.
    #[must_use]
    pub fn bulk_work(&self) -> Arc<()> {
        self.bulk.clone()
    }

    /// Returns the time since the last progress, if a working session should have made more.
    pub fn overdue(&self) -> Option<Duration> {
        // Announced work gets the longer limit too, even without a guard of `bulk_work`.
        let is_bulk = Arc::strong_count(&self.bulk) > 1 || self.running.lock().is_some();
        let max = if is_bulk {
            MAX_BULK_STATEMENT_TIME
        } else {
            MAX_STATEMENT_TIME
        };
        // A session that has never started a statement cannot be overdue.
        let last_progress = (*self.last_progress.lock())?;
        let silence = last_progress.elapsed();
        (silence > max).then_some(silence)
    }

    /// Interrupts the running statement if `test` accepts the activity's label and duration.
    pub fn interrupt_if(&self, test: impl FnOnce(&str, Duration) -> bool) {
        let guard = self.running.lock();
        if let Some(running) = guard.as_ref()
            && test(&running.label, running.since.elapsed())
        {
            // SAFETY: the lock delays `end`, so the connection is open.
            unsafe { ffi::duckdb_interrupt(running.connection) };
        }
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        self.0.end();
    }
}
