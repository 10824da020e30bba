//! Waiting for another process or thread that does the same.

use std::path::Path;
use std::time::Duration;

use maniac_disk::os::Os;
use maniac_store::{Task, TaskLock};
use parking_lot::{Mutex, MutexGuard};

use crate::bucket::GoOn;
use crate::error::RemoteError;

/// How often somebody who waits looks.
const LOOK: Duration = Duration::from_millis(50);

/// Returns when nobody else does a task for a store.
pub fn take_turn(store: &Path, task: Task, what: &'static str, go_on: GoOn<'_>) -> Result<TaskLock, RemoteError> {
    loop {
        match TaskLock::take(&Os, store, task)? {
            Some(lock) => return Ok(lock),
            None if go_on() => std::thread::sleep(LOOK),
            None => return Err(RemoteError::Interrupted { what }),
        }
    }
}

/// Returns when no other thread has something.
pub fn lock<'a, T>(
    shared: &'a Mutex<T>,
    what: &'static str,
    go_on: GoOn<'_>,
) -> Result<MutexGuard<'a, T>, RemoteError> {
    loop {
        match shared.try_lock_for(LOOK) {
            Some(locked) => return Ok(locked),
            None if go_on() => (),
            None => return Err(RemoteError::Interrupted { what }),
        }
    }
}
