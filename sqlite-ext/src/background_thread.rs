//! A thread that belongs to a connection, and ends with it.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::{Condvar, threads};
use parking_lot::Mutex;

use crate::errors::{VfsError, VfsResult};
use crate::host_mutexes;

/// The state that a thread shares with its owner.
#[derive(Default)]
pub(crate) struct Control {
    is_stopping: Mutex<bool>,
    stopped: Condvar,
    /// The error of the thread's last attempt, if that failed.
    pub last_error: Mutex<Option<String>>,
}

impl Control {
    pub(crate) fn should_continue(&self) -> bool {
        !*self.is_stopping.lock()
    }

    /// Sleeps, unless the thread is stopped first.
    pub(crate) fn sleep(&self, duration: Duration) {
        let mut is_stopping = self.is_stopping.lock();
        if !*is_stopping {
            self.stopped.wait_for(&mut is_stopping, duration);
        }
    }
}

/// Dropping it stops the thread, and waits for its end.
pub(crate) struct BackgroundThread {
    pub control: Arc<Control>,
    thread: Option<JoinHandle<()>>,
}

impl BackgroundThread {
    /// Starts a thread. A panic in `run` ends it, and becomes its last error.
    pub(crate) fn spawn(
        name: &str,
        run: impl FnOnce(&Control) + Send + 'static,
    ) -> VfsResult<BackgroundThread> {
        // The thread runs SQL, so a fork must not copy one of SQLite's mutexes while it holds it.
        host_mutexes::hold_during_forks();
        let control = Arc::<Control>::default();
        let shared = control.clone();
        let thread = threads::spawn(name, move || {
            if let Err(panic) = threads::catch(|| run(&shared)) {
                *shared.last_error.lock() = Some(Kind::Internal.label(panic));
            }
        });
        let thread = thread.map_err(|error| VfsError::new(Kind::Unavailable, error.to_string()))?;
        Ok(BackgroundThread {
            control,
            thread: Some(thread),
        })
    }
}

impl Drop for BackgroundThread {
    fn drop(&mut self) {
        let Some(thread) = self.thread.take() else {
            return;
        };
        *self.control.is_stopping.lock() = true;
        self.control.stopped.notify_all();
        drop(thread.join());
    }
}
