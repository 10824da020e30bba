//! Shows other threads what a session is working on, and lets them interrupt it.

#![allow(unsafe_code)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use libduckdb_sys as ffi;
use parking_lot::Mutex;

/// The labelled work that a session is running, if any.
#[derive(Default)]
pub struct Activity(Mutex<Option<Running>>);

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
    /// # Safety
    /// `connection` stays open until `end` is called.
    pub(super) unsafe fn begin(self: &Arc<Self>, label: &str, connection: ffi::duckdb_connection) -> ActivityGuard {
        *self.0.lock() = Some(Running { label: label.into(), since: Instant::now(), connection });
        ActivityGuard(self.clone())
    }

    pub(super) fn end(&self) {
        *self.0.lock() = None;
    }

    /// Returns the label and the duration of the current activity.
    pub fn current(&self) -> Option<(String, Duration)> {
        self.0.lock().as_ref().map(|running| (running.label.clone(), running.since.elapsed()))
    }

    /// Interrupts the running statement if `test` accepts the activity's label and duration.
    pub fn interrupt_if(&self, test: impl FnOnce(&str, Duration) -> bool) {
        if let Some(running) = self.0.lock().as_ref().filter(|running| test(&running.label, running.since.elapsed())) {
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
