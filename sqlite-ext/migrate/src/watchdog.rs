//! Lets a long statement on a private connection report progress and be interrupted.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};

use maniac_sqlite_host::Connection;
use rusqlite::ffi;

/// The number of SQLite's instructions between two calls.
pub(crate) const STEP: c_int = 20_000;

type Tick<'t> = &'t mut dyn FnMut() -> bool;

/// Runs `work`, and calls `tick` while a statement of `db` runs. If that returns false, the
/// statement is interrupted. `tick` must not use `db`.
pub(crate) fn watch<T>(db: &Connection, mut tick: Tick<'_>, work: impl FnOnce() -> T) -> T {
    struct Reset<'c>(&'c Connection);
    impl Drop for Reset<'_> {
        fn drop(&mut self) {
            // SAFETY: the connection is open.
            unsafe { ffi::sqlite3_progress_handler(self.0.handle(), 0, None, std::ptr::null_mut()) }
        }
    }
    unsafe extern "C" fn call(tick: *mut c_void) -> c_int {
        // SAFETY: this is the pointer below, which is valid until the handler is reset.
        let tick = unsafe { &mut *tick.cast::<Tick<'_>>() };
        // A result other than 0 interrupts the statement. A panic must not unwind into C.
        c_int::from(!catch_unwind(AssertUnwindSafe(tick)).unwrap_or(false))
    }
    let _reset = Reset(db);
    // SAFETY: the connection is open, and `_reset` removes the handler before `tick` goes away.
    unsafe { ffi::sqlite3_progress_handler(db.handle(), STEP, Some(call), (&raw mut tick).cast()) };
    work()
}
