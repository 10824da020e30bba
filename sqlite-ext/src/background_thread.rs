//! A thread that belongs to a connection, and ends with it.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::threads;
use parking_lot::{Condvar, Mutex};

use crate::errors::{VfsError, VfsResult};

/// The state that a thread shares with its owner.
#[derive(Default)]
pub struct Control {
    is_stopping: Mutex<bool>,
    stopped: Condvar,
    /// The error of the thread's last attempt, if that failed.
    pub last_error: Mutex<Option<String>>,
}

impl Control {
    pub fn should_continue(&self) -> bool {
        !*self.is_stopping.lock()
    }

    /// Sleeps, unless the thread is stopped first.
    pub fn sleep(&self, duration: Duration) {
        self.stopped.wait_while_for(&mut self.is_stopping.lock(), |is_stopping| !*is_stopping, duration);
    }
}

/// Dropping it stops the thread, and waits for its end.
pub struct BackgroundThread {
    pub control: Arc<Control>,
    thread: Option<JoinHandle<()>>,
    /// A forked child has no such thread.
    process_id: u32,
}

impl BackgroundThread {
    pub fn spawn(name: &str, run: impl FnOnce(&Control) + Send + 'static) -> VfsResult<BackgroundThread> {
        let control = Arc::<Control>::default();
        let shared = control.clone();
        let thread = threads::spawn(name, move || {
            if let Err(panic) = threads::catch(|| run(&shared)) {
                *shared.last_error.lock() = Some(Kind::Internal.label(panic));
            }
        });
        let thread = thread.map_err(|error| VfsError::new(Kind::Unavailable, error.to_string()))?;
        Ok(BackgroundThread { control, thread: Some(thread), process_id: std::process::id() })
    }
}

impl Drop for BackgroundThread {
    fn drop(&mut self) {
        let Some(thread) = self.thread.take() else { return };
        if self.process_id != std::process::id() {
            return std::mem::forget(thread);
        }
        *self.control.is_stopping.lock() = true;
        self.control.stopped.notify_all();
        drop(thread.join());
    }
}
