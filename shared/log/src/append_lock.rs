//! The right to append, over all processes: a word of `HEAD` that names who has it. Taking it costs no system call.
//!
//! ```text
//!   HEAD   0: free      2 n: number n has it      2 n + 1: and somebody waits
//!   LOCK   whoever has the log open holds the byte of its number, so that others can tell when it has died
//! ```
//!
//! The futex is that of Drepper's "Futexes Are Tricky", mutex 2. See docs/design/058-the-append-lock.md.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use maniac_disk::Disk;

use crate::error::LogError;
use crate::head::Head;
use crate::lock::{LockFile, LockName};

const FREE: u32 = 0;
const AWAITED: u32 = 1;
/// How often somebody who waits looks whether the holder is alive.
const LOOK: Duration = Duration::from_millis(10);

/// One open log. Its threads take turns before they come here.
pub struct AppendLock {
    pub locks: LockFile,
    number: u32,
}

#[must_use]
pub struct Held<'a> {
    word: &'a AtomicU32,
    disk: &'a dyn Disk,
}

impl AppendLock {
    pub fn new(locks: LockFile, head: &Head) -> Result<AppendLock, LogError> {
        loop {
            let number = head.next_ticket() as u32 & u32::MAX >> 1;
            if number != 0 && locks.try_lock(LockName::Alive(number))? {
                return Ok(AppendLock { locks, number });
            }
        }
    }

    /// Waits for it. What a holder that died has left undone is for the caller to find.
    pub fn take<'a>(&self, head: &'a Head, disk: &'a dyn Disk) -> Result<Held<'a>, LogError> {
        let (word, mut expected, mut own) = (head.append_lock(), FREE, self.number << 1);
        while let Err(found) = word.compare_exchange(expected, own, SeqCst, SeqCst) {
            // Others may be waiting too.
            own |= AWAITED;
            expected = FREE;
            if found == FREE || !self.locks.is_held_elsewhere(LockName::Alive(found >> 1))? {
                expected = found;
            } else if word.compare_exchange(found, found | AWAITED, SeqCst, SeqCst).is_ok() {
                disk.wait(word, found | AWAITED, LOOK);
            }
        }
        Ok(Held { word, disk })
    }
}

impl Held<'_> {
    /// Not done by `drop`: a process that the simulation kills unwinds, and must keep the lock as a real one does.
    pub fn release(self) {
        if self.word.swap(FREE, SeqCst) & AWAITED != 0 {
            self.disk.wake(self.word, 1);
        }
    }
}
