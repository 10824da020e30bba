//! Keeps a background thread that runs SQL from holding one of SQLite's static mutexes in a fork.
//! The child could otherwise never allocate memory in SQLite again.

#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rusqlite::ffi;

const MUTEXES: [c_int; 6] = [
    ffi::SQLITE_MUTEX_STATIC_MAIN,
    ffi::SQLITE_MUTEX_STATIC_VFS1,
    ffi::SQLITE_MUTEX_STATIC_PRNG,
    ffi::SQLITE_MUTEX_STATIC_LRU,
    ffi::SQLITE_MUTEX_STATIC_PMEM,
    ffi::SQLITE_MUTEX_STATIC_MEM,
];
/// A fork proceeds after this time, because a mutex's holder may be waiting for the forking thread.
const TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    /// The number of `MUTEXES` that this thread holds.
    static HELD: Cell<usize> = const { Cell::new(0) };
}

/// Makes each later fork of this process hold the mutexes.
pub(crate) fn hold_during_forks() {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    if !IS_REGISTERED.swap(true, Ordering::Relaxed) {
        // `acquire` runs before the fork, and `release` after it in the parent and in the child.
        maniac_disk::os::at_fork(acquire, release, release);
    }
}

/// Takes all mutexes or none, because SQLite documents no order for them.
extern "C" fn acquire() {
    let began = Instant::now();
    let take = |id: &c_int| {
        // SAFETY: static mutexes are never freed, and a null mutex is ignored.
        let code = unsafe { ffi::sqlite3_mutex_try(ffi::sqlite3_mutex_alloc(*id)) };
        code == ffi::SQLITE_OK
    };
    while began.elapsed() < TIMEOUT {
        HELD.set(MUTEXES.into_iter().take_while(take).count());
        if HELD.get() == MUTEXES.len() {
            return;
        }
        release();
        std::thread::sleep(Duration::from_micros(50));
    }
}

extern "C" fn release() {
    for id in MUTEXES.into_iter().take(HELD.take()) {
        // SAFETY: this thread holds the mutex.
        unsafe { ffi::sqlite3_mutex_leave(ffi::sqlite3_mutex_alloc(id)) };
    }
}
