//! The append lock: a futex in `HEAD` that needs no system call unless it is contended.
//!
//! The word is 0 if the lock is free, `2n` if open log number `n` holds it, and `2n + 1` if there
//! are also waiters. Each open log locks the byte for its number in `LOCK`, so that waiters can
//! detect a dead holder.
//!
//! This is mutex 2 of Drepper's "Futexes Are Tricky". See docs/design/log.md#locks.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use maniac_disk::Disk;

use crate::error::LogError;
use crate::head::Head;
use crate::lock::{LockFile, LockName};

const FREE: u32 = 0;
const CONTENDED: u32 = 1;
/// The interval at which a waiter checks that the holder is alive.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(10);

/// One open log's access to the lock. `Appender` serialises the threads that use it.
pub(crate) struct AppendLock {
    pub locks: LockFile,
    number: u32,
}

#[must_use]
pub(crate) struct AppendGuard<'a> {
    word: &'a AtomicU32,
    disk: &'a dyn Disk,
}

impl AppendLock {
    /// Gives this open log a number that no live log has, and locks that number's byte.
    pub(crate) fn new(locks: LockFile, head: &Head) -> Result<AppendLock, LogError> {
        loop {
            // The number has 31 bits, because the word's lowest bit is `CONTENDED`.
            let number = head.next_ticket() as u32 & (u32::MAX >> 1);
            // The number 0 would look like a free lock. After a wrap-around, a number may be in
            // use.
            if number != 0 && locks.try_lock(LockName::Alive(number))? {
                return Ok(AppendLock { locks, number });
            }
        }
    }

    /// Waits for the lock, and returns `None` if a live process still holds it after `timeout`. The
    /// caller must repair anything that a dead holder left unfinished.
    pub(crate) fn take<'a>(
        &self,
        head: &'a Head,
        disk: &'a dyn Disk,
        timeout: Duration,
    ) -> Result<Option<AppendGuard<'a>>, LogError> {
        let word = head.append_lock();
        let mut expected = FREE;
        let mut desired = self.number << 1;
        let mut first_wait_ns = None;
        while let Err(current) = word.compare_exchange(expected, desired, SeqCst, SeqCst) {
            // Others may be waiting too, so take the lock as contended. Its release wakes one.
            desired |= CONTENDED;
            expected = FREE;
            if current == FREE
                || !self
                    .locks
                    .is_held_elsewhere(LockName::Alive(current >> 1))?
            {
                // The lock is free or its holder is dead, so replace exactly this value.
                expected = current;
            } else if word
                .compare_exchange(current, current | CONTENDED, SeqCst, SeqCst)
                .is_ok()
            {
                // The word is marked as contended, so giving up loses no other waiter's wake-up.
                let now_ns = disk.monotonic_ns();
                let waited = Duration::from_nanos(now_ns - *first_wait_ns.get_or_insert(now_ns));
                if waited >= timeout {
                    return Ok(None);
                }
                disk.wait(word, current | CONTENDED, LIVENESS_INTERVAL);
            }
        }
        Ok(Some(AppendGuard { word, disk }))
    }
}

impl AppendGuard<'_> {
    /// Releases the lock. This is not done in `drop`, because a process that the simulation kills
    /// unwinds, and must keep the lock as a real one would.
    pub(crate) fn release(self) {
        if self.word.swap(FREE, SeqCst) & CONTENDED != 0 {
            self.disk.wake(self.word, 1);
        }
    }
}
