//! Records errors for `maniac_last_error()`.
//!
//! Most errors are recorded per connection. Errors in opening a database or deleting a
//! super-journal are recorded per thread, because SQLite does not identify the connection there.
//! `maniac_last_error()` returns the more recent of the two.
//!
//! A super-journal is the file by which SQLite commits several databases atomically.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::Arc;
use std::time::Instant;

use maniac_connection::ConnectionId;
use maniac_disk::os::ProcessLocal;
use parking_lot::Mutex;
use rusqlite::ffi;

use crate::errors::{VfsError, log};

/// A slot for the most recent error. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct ErrorSlot(Arc<Mutex<Failures>>);

#[derive(Default)]
struct Failures {
    last: Option<Failure>,
    /// The last `SQLITE_BUSY`. It is discarded if SQLite retries and gets the lock.
    busy: Option<Failure>,
}

#[derive(Clone)]
struct Failure {
    at: Instant,
    message: String,
}

/// The slots of open connections, by handle address, which is all that a VFS knows of a connection.
static CONNECTIONS: ProcessLocal<Mutex<BTreeMap<usize, ErrorSlot>>> =
    ProcessLocal::new(Mutex::default);

thread_local! {
    /// The slot for errors without a known connection.
    static OF_THREAD: ErrorSlot = ErrorSlot::default();
}

impl ErrorSlot {
    /// Returns this thread's slot, or a throwaway slot while the thread exits.
    pub(crate) fn of_thread() -> ErrorSlot {
        OF_THREAD.try_with(ErrorSlot::clone).unwrap_or_default()
    }

    /// Returns a connection's slot, or the thread's if the connection is unknown.
    ///
    /// # Safety
    /// `connection` is null or points to a connection handle.
    pub(crate) unsafe fn of(connection: *mut *mut ffi::sqlite3) -> ErrorSlot {
        // No connection has the address 0, so that selects the thread's slot.
        let handle = if connection.is_null() {
            0
        } else {
            // SAFETY: guaranteed by the caller.
            unsafe { (*connection).addr() }
        };
        let slot = CONNECTIONS.lock().get(&handle).cloned();
        slot.unwrap_or_else(ErrorSlot::of_thread)
    }

    /// Records an error, and returns its message.
    pub(crate) fn record(&self, error: VfsError) -> String {
        let message = error.labelled();
        *self.0.lock() = Failures {
            last: Some(Failure {
                at: Instant::now(),
                message: message.clone(),
            }),
            busy: None,
        };
        message
    }

    /// Discards the last `SQLITE_BUSY`, after the connection has obtained the lock.
    pub(crate) fn clear_busy(&self) {
        self.0.lock().busy = None;
    }

    /// Returns the most recent error. A busy one is newer, because `record` clears it.
    fn get(&self) -> Option<Failure> {
        let failures = self.0.lock();
        failures.busy.as_ref().or(failures.last.as_ref()).cloned()
    }
}

/// Records an error and returns its code. Also logs it, unless it is `SQLITE_BUSY`.
pub(crate) fn report(error: VfsError, error_slot: &ErrorSlot) -> c_int {
    let code = error.code;
    if error.is_busy() {
        error_slot.0.lock().busy = Some(Failure {
            at: Instant::now(),
            message: error.labelled(),
        });
    } else {
        tracing::debug!(
            code,
            kind = error.kind.codes().name,
            "file operation failed"
        );
        log(code, &error_slot.record(error));
    }
    code
}

/// Keeps a connection's slot registered until it is dropped.
pub(crate) struct Registration {
    handle: usize,
    pub error_slot: ErrorSlot,
}

impl Registration {
    pub(crate) fn new(connection: *mut ffi::sqlite3) -> Registration {
        let registration = Registration {
            handle: connection.addr(),
            error_slot: ErrorSlot::default(),
        };
        CONNECTIONS
            .lock()
            .insert(registration.handle, registration.error_slot.clone());
        registration
    }
}

/// Returns the message of the last failure of the connection or of this thread.
pub(crate) fn message(connection: ConnectionId) -> Option<String> {
    let connection_slot = CONNECTIONS.lock().get(&connection.0).cloned();
    let of_connection = connection_slot.and_then(|slot| slot.get());
    let of_thread = ErrorSlot::of_thread().get();
    [of_connection, of_thread]
        .into_iter()
        .flatten()
        .max_by_key(|failure| failure.at)
        .map(|failure| failure.message)
}

pub(crate) fn id_of(connection: &rusqlite::Connection) -> ConnectionId {
    // SAFETY: only the handle's address is used.
    ConnectionId(unsafe { connection.handle() }.addr())
}

/// Runs the extension's own SQL, and replaces SQLite's I/O and read-only errors with the VFS's
/// message. In a cluster, that message says whether the commit is in doubt and how to resolve it.
pub(crate) fn with_vfs_message<T>(
    connection: ConnectionId,
    run: impl FnOnce() -> rusqlite::Result<T>,
) -> rusqlite::Result<T> {
    let began = Instant::now();
    run().map_err(|error| {
        let error_slot = CONNECTIONS
            .lock()
            .get(&connection.0)
            .cloned()
            .unwrap_or_else(ErrorSlot::of_thread);
        // A failure from before the call belongs to another statement.
        let vfs_failure = error_slot.get().filter(|failure| failure.at >= began);
        if let rusqlite::Error::SqliteFailure(code, _) = error
            && matches!(
                code.code,
                ffi::ErrorCode::SystemIoFailure | ffi::ErrorCode::ReadOnly
            )
            && let Some(failure) = vfs_failure
        {
            return rusqlite::Error::SqliteFailure(code, Some(failure.message));
        }
        error
    })
}

/// Runs `call` while preventing the connection from being freed. Returns `None` if it is closed or
/// unknown.
pub(crate) fn while_open<T>(
    connection: *mut ffi::sqlite3,
    call: impl FnOnce(*mut ffi::sqlite3) -> T,
) -> Option<T> {
    // SQLite destroys a connection's functions before freeing it. That drops the `Registration`,
    // which needs this lock, so holding the lock keeps the connection alive.
    let connections = CONNECTIONS.lock();
    if !connections.contains_key(&connection.addr()) {
        return None;
    }
    Some(call(connection))
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut connections = CONNECTIONS.lock();
        // Loading the extension again on the same connection replaces the slot, so remove the
        // entry only if it is still this registration's.
        if connections
            .get(&self.handle)
            .is_some_and(|error_slot| Arc::ptr_eq(&error_slot.0, &self.error_slot.0))
        {
            connections.remove(&self.handle);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_connection_is_not_used() {
        let connection = std::ptr::without_provenance_mut(8);
        let registration = Registration::new(connection);
        assert_eq!(
            while_open(connection, |connection| connection.addr()),
            Some(8)
        );
        drop(registration);
        assert_eq!(
            while_open(connection, |_| panic!("it is closed")),
            None::<()>
        );
        assert_eq!(
            while_open(std::ptr::null_mut(), |_| panic!("there is none")),
            None::<()>
        );
    }
}
