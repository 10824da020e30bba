//! A condition variable whose waiters leave nothing behind in a forked child.
//!
//! That of `parking_lot` links each waiter's thread-local memory into a process-wide table. A child
//! inherits the table, and reuses that memory for its own threads, which corrupts the table.

use std::sync::{self, PoisonError};
use std::time::Duration;

use parking_lot::MutexGuard;

/// A condition variable for the mutexes of `parking_lot`. A wait may end without a notification.
#[derive(Default)]
pub struct Condvar {
    /// The count saves a system call if no thread waits.
    waiters: sync::Mutex<usize>,
    signal: sync::Condvar,
}

impl Condvar {
    /// Releases the lock until a notification arrives.
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_for(guard, Duration::MAX);
    }

    /// Releases the lock until a notification arrives or `timeout` has passed.
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
        // This lock is taken before the other is released, so no notification is lost.
        let mut waiters = self.waiters.lock().unwrap_or_else(PoisonError::into_inner);
        *waiters += 1;
        MutexGuard::unlocked(guard, || {
            let outcome = self.signal.wait_timeout(waiters, timeout);
            let (mut waiters, _) = outcome.unwrap_or_else(PoisonError::into_inner);
            *waiters -= 1;
        });
    }

    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        if *self.waiters.lock().unwrap_or_else(PoisonError::into_inner) > 0 {
            self.signal.notify_all();
        }
    }
}
