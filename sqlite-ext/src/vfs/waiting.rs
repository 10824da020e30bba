//! Connects SQLite's busy handler to the write queue, and detects interrupts.
//!
//! ```text
//!   xLock(RESERVED)   fails with SQLITE_BUSY
//!   xUnlock(NONE)     records the connection's ticket in the queue
//!   xSleep            waits in the queue, at most as long as SQLite would sleep
//!   xLock(SHARED)     takes the write lock, and then a new snapshot
//! ```
//!
//! SQLite releases all locks before it calls the busy handler. The next writer therefore gets the
//! lock before it reads, and its snapshot is never stale. The busy handler decides the total wait.
//! A handler that does not use `xSleep` polls instead.

#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::sync::Arc;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::{Duration, Instant};

use maniac_store::QueueTicket;
use rusqlite::ffi;

use crate::last_error::while_open;

/// A ticket that was recorded longer ago than this is unrelated to the current `xSleep` call.
const MAX_TICKET_AGE: Duration = Duration::from_millis(2);

/// A connection that was refused the write lock, and whose busy handler is about to sleep.
struct Waiting {
    ticket: Arc<QueueTicket>,
    connection: *mut ffi::sqlite3,
    recorded: Instant,
}

thread_local! {
    static WAITING: RefCell<Option<Waiting>> = const { RefCell::new(None) };
}

/// Records the ticket of a connection that was refused the write lock and has released all locks.
pub(crate) fn record_ticket(ticket: Arc<QueueTicket>, connection: *mut ffi::sqlite3) {
    // This fails only while the thread exits.
    let _ = WAITING.try_with(|waiting| {
        *waiting.borrow_mut() = Some(Waiting {
            ticket,
            connection,
            recorded: Instant::now(),
        });
    });
}

/// Waits at most `microseconds` until the connection that was just refused may write. Returns false
/// without waiting if there is no such connection.
pub(crate) fn sleep(microseconds: c_int) -> bool {
    let waiting = WAITING
        .try_with(|waiting| waiting.borrow_mut().take())
        .ok()
        .flatten();
    let Some(waiting) = waiting.filter(|waiting| waiting.recorded.elapsed() < MAX_TICKET_AGE)
    else {
        return false;
    };
    let timeout = Duration::from_micros(microseconds.max(0) as u64);
    let is_interrupted = || {
        // SAFETY: the host may have closed the connection, but then `while_open` does not run the
        // closure.
        while_open(waiting.connection, |connection| unsafe {
            is_interrupted(connection)
        })
    };
    waiting
        .ticket
        .wait(timeout, &|| is_interrupted().unwrap_or(false));
    true
}

thread_local! {
    /// The connection that reads a page on this thread; null while none does.
    static READER: Cell<*mut ffi::sqlite3> = const { Cell::new(std::ptr::null_mut()) };
}

/// Runs `read` on behalf of an open connection, so that a page download can be interrupted.
pub(crate) fn read_for<T>(connection: *mut ffi::sqlite3, read: impl FnOnce() -> T) -> T {
    READER.set(connection);
    let result = read();
    READER.set(std::ptr::null_mut());
    result
}

/// Returns true if the connection that is reading on this thread was interrupted.
pub(crate) fn is_reader_interrupted() -> bool {
    // SAFETY: `READER` is null, or the open connection of a running `read_for` call.
    unsafe { is_interrupted(READER.get()) }
}

/// `sqlite3_is_interrupted`, which SQLite has since 3.41.0; null before.
static IS_INTERRUPTED: AtomicPtr<std::ffi::c_void> = AtomicPtr::new(std::ptr::null_mut());
const MIN_VERSION: c_int = 3_041_000;
/// The function's index in the append-only table of `sqlite3ext.h`. The bindings do not include it.
const API_INDEX: usize = 266;

/// Finds the function in the host's table.
///
/// # Safety
/// `api` is the function table of a host of this version.
pub(crate) unsafe fn find_is_interrupted(api: *const ffi::sqlite3_api_routines, version: c_int) {
    if version >= MIN_VERSION {
        // SAFETY: from this version on, the table has a function pointer at this index.
        let function = unsafe { *api.cast::<*mut std::ffi::c_void>().add(API_INDEX) };
        IS_INTERRUPTED.store(function, Ordering::Release);
    }
}

/// Returns true if the connection was interrupted. Always returns false before SQLite 3.41.
///
/// # Safety
/// `connection` is null or open.
pub(crate) unsafe fn is_interrupted(connection: *mut ffi::sqlite3) -> bool {
    let function = IS_INTERRUPTED.load(Ordering::Acquire);
    if function.is_null() || connection.is_null() {
        return false;
    }
    type IsInterrupted = unsafe extern "C" fn(*mut ffi::sqlite3) -> c_int;
    // SAFETY: the function has this type, and the caller guarantees that the connection is open.
    unsafe {
        std::mem::transmute::<*mut std::ffi::c_void, IsInterrupted>(function)(connection) != 0
    }
}
