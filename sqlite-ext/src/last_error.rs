//! The newest failure, for `maniac_last_error()`.
//!
//! A failure is kept by what it belongs to; a connection is told the newer of the two:
//!
//! ```text
//!   the connection     its functions and tables, and what SQLite does with its files: reading, writing, committing, pragmas
//!   the thread         opening a database, and deleting a super-journal: SQLite doesn't say for which connection
//! ```

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::Arc;
use std::time::Instant;

use maniac_connection::ConnectionId;
use parking_lot::Mutex;
use rusqlite::ffi;

use crate::errors::{VfsError, log};

/// A place for the newest failure. Clones share it.
#[derive(Clone, Default)]
pub struct Newest(Arc<Mutex<Failures>>);

#[derive(Default)]
struct Failures {
    certain: Option<Failure>,
    /// `SQLITE_BUSY`, which is no failure if SQLite waits and then gets the lock.
    busy: Option<Failure>,
}

#[derive(Clone)]
struct Failure {
    at: Instant,
    message: String,
}

/// Places of open connections, by their handles: SQLite tells a VFS nothing else of a connection.
static CONNECTIONS: Mutex<BTreeMap<usize, Newest>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// What belongs to no connection that is known.
    static OF_THREAD: Newest = Newest::default();
}

impl Newest {
    /// The place of this thread; a place that nobody reads while the thread ends.
    pub fn of_thread() -> Newest {
        OF_THREAD.try_with(Newest::clone).unwrap_or_default()
    }

    /// The place of a connection; that of the thread if it is not known.
    ///
    /// # Safety
    /// `connection` is null, or where a connection's handle stands.
    pub unsafe fn of(connection: *mut *mut ffi::sqlite3) -> Newest {
        // SAFETY: by the caller's word.
        let handle = if connection.is_null() { 0 } else { unsafe { (*connection).addr() } };
        let known = CONNECTIONS.lock().get(&handle).cloned();
        known.unwrap_or_else(Newest::of_thread)
    }

    /// Keeps the words of a failure, and gives them.
    pub fn keep(&self, error: VfsError) -> String {
        let message = error.shown();
        self.note(message.clone());
        message
    }

    pub fn note(&self, message: String) {
        *self.0.lock() = Failures { certain: Some(Failure { at: Instant::now(), message }), busy: None };
    }

    /// The connection has the lock that it was refused before.
    pub fn forget_busy(&self) {
        self.0.lock().busy = None;
    }

    fn get(&self) -> Option<Failure> {
        let failures = self.0.lock();
        failures.busy.as_ref().or(failures.certain.as_ref()).cloned()
    }
}

/// Keeps the words of a failure, hands them to the host's log, and gives the code. A writer that has to wait is not
/// logged.
pub fn report(error: VfsError, newest: &Newest) -> c_int {
    let code = error.code;
    if error.is_busy() {
        newest.0.lock().busy = Some(Failure { at: Instant::now(), message: error.shown() });
    } else {
        log(code, &newest.keep(error));
    }
    code
}

/// A connection whose failures are kept, as long as this lives.
pub struct Known {
    handle: usize,
    pub newest: Newest,
}

impl Known {
    pub fn new(connection: *mut ffi::sqlite3) -> Known {
        let known = Known { handle: connection.addr(), newest: Newest::default() };
        CONNECTIONS.lock().insert(known.handle, known.newest.clone());
        known
    }

    /// The words of the newest failure of the connection or of this thread.
    pub fn message(&self) -> Option<String> {
        let failures = self.newest.get().into_iter().chain(Newest::of_thread().get());
        failures.max_by_key(|failure| failure.at).map(|failure| failure.message)
    }
}

pub fn id_of(connection: &rusqlite::Connection) -> ConnectionId {
    // SAFETY: only the handle's address is used.
    ConnectionId(unsafe { connection.handle() }.addr())
}

/// Runs SQL of our own on a connection. If the VFS fails it, tells the VFS's reason and not SQLite's "disk I/O error": in a cluster
/// that says whether the transaction may count, and how to ask.
pub fn with_reason<T>(connection: ConnectionId, run: impl FnOnce() -> rusqlite::Result<T>) -> rusqlite::Result<T> {
    let began = Instant::now();
    run().map_err(|error| {
        let newest = CONNECTIONS.lock().get(&connection.0).cloned().unwrap_or_else(Newest::of_thread);
        match (error, newest.get().filter(|failure| failure.at >= began)) {
            (rusqlite::Error::SqliteFailure(code, _), Some(Failure { message, .. }))
                if code.code == ffi::ErrorCode::SystemIoFailure =>
            {
                rusqlite::Error::SqliteFailure(code, Some(message.trim_start_matches("maniac: ").into()))
            }
            (error, _) => error,
        }
    })
}

/// Calls with a connection that stays open meanwhile. `None` if it isn't open any more, or not known.
pub fn while_open<T>(connection: *mut ffi::sqlite3, call: impl FnOnce(*mut ffi::sqlite3) -> T) -> Option<T> {
    // SQLite frees a connection after its functions, one of which has the `Known`: that needs the lock to go.
    let connections = CONNECTIONS.lock();
    connections.contains_key(&connection.addr()).then(|| call(connection))
}

impl Drop for Known {
    fn drop(&mut self) {
        let mut connections = CONNECTIONS.lock();
        // The extension may have been loaded into the connection once more, which made another place.
        if connections.get(&self.handle).is_some_and(|newest| Arc::ptr_eq(&newest.0, &self.newest.0)) {
            connections.remove(&self.handle);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_that_is_closed_is_left_alone() {
        let connection = std::ptr::without_provenance_mut(8);
        let known = Known::new(connection);
        assert_eq!(while_open(connection, |connection| connection.addr()), Some(8));
        drop(known);
        assert_eq!(while_open(connection, |_| panic!("it is closed")), None::<()>);
        assert_eq!(while_open(std::ptr::null_mut(), |_| panic!("there is none")), None::<()>);
    }
}
