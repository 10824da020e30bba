//! Cancellable waits for locks.

use std::path::Path;
use std::time::Duration;

use maniac_disk::Disk;
use maniac_store::{Task, TaskLock};
use parking_lot::{Mutex, MutexGuard};

use crate::client::bucket::ShouldContinue;
use crate::error::RemoteError;

/// The interval at which a waiter checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for the lock that excludes other threads and processes from a task on a store.
pub(crate) fn lock_task(
    disk: &dyn Disk,
    store: &Path,
    task: Task,
    what: &'static str,
    should_continue: ShouldContinue<'_>,
) -> Result<TaskLock, RemoteError> {
    loop {
        match TaskLock::take(disk, store, task)? {
            Some(lock) => return Ok(lock),
            // `None` means that another thread or process holds the lock.
            None if should_continue() => disk.sleep(POLL_INTERVAL),
            None => return Err(RemoteError::Interrupted { what }),
        }
    }
}

/// Waits for a mutex. `what` names the operation in the `Interrupted` error.
pub(crate) fn lock<'a, T>(
    shared: &'a Mutex<T>,
    what: &'static str,
    should_continue: ShouldContinue<'_>,
) -> Result<MutexGuard<'a, T>, RemoteError> {
    loop {
        match shared.try_lock_for(POLL_INTERVAL) {
            Some(locked) => return Ok(locked),
            None if should_continue() => (),
            None => return Err(RemoteError::Interrupted { what }),
        }
    }
}
