//! Converts errors to SQLite's result codes and messages.

#![allow(unsafe_code)]

use std::ffi::{CString, c_int};
use std::fmt::Display;
use std::io::Write;

use maniac_base::Kind;
use maniac_connection::ConnectionError;
use maniac_disk::os::duplicate_stderr;
use maniac_follow::FollowError;
use maniac_history::HistoryError;
use maniac_merge::MergeError;
use maniac_migrate::MigrateError;
use maniac_remote::RemoteError;
use maniac_router::RouterError;
use maniac_sqlite_host::{HostError, needs_extension};
use maniac_store::{LogError, StoreError};
use maniac_sync::SyncError;
use rusqlite::ffi;

/// An error with its kind, its SQLite result code and a detailed message.
#[derive(Debug)]
pub struct VfsError {
    pub kind: Kind,
    pub code: c_int,
    pub message: String,
}

pub(crate) type VfsResult<T> = Result<T, VfsError>;

impl VfsError {
    /// Returns an error with the result code that `docs/reference/errors.md` lists for `kind`.
    pub fn new(kind: Kind, message: impl Display) -> VfsError {
        VfsError {
            kind,
            // The pair has the code's name and its number.
            code: kind.codes().sqlite.1,
            message: message.to_string(),
        }
    }

    /// Returns an error that the caller can fix by changing the call.
    pub fn input(message: impl Display) -> VfsError {
        VfsError::new(Kind::Input, message)
    }

    /// Prepends what was being done to the message.
    pub fn context(self, context: impl Display) -> VfsError {
        VfsError {
            message: format!("{context}: {}", self.message),
            ..self
        }
    }

    /// Adds the remedy if an undo has failed because this SQLite lacks an extension.
    pub(crate) fn with_extension_advice(mut self) -> VfsError {
        if needs_extension(&self.message) {
            self.message += ". Load the extension (--load), or run the script (--sql) in the application's SQLite";
        }
        self
    }

    /// Replaces the generic `SQLITE_ERROR` with `SQLITE_CANTOPEN`.
    pub(crate) fn on_opening(self) -> VfsError {
        let code = if self.code == ffi::SQLITE_ERROR {
            ffi::SQLITE_CANTOPEN
        } else {
            self.code
        };
        VfsError { code, ..self }
    }

    /// Gives the error one of the two codes for which SQLite rolls back in a commit's second phase.
    pub(crate) fn in_second_phase(self) -> VfsError {
        let code = match self.code {
            ffi::SQLITE_FULL => ffi::SQLITE_FULL,
            _ => ffi::SQLITE_IOERR,
        };
        VfsError { code, ..self }
    }

    /// Returns true for `SQLITE_BUSY` and its extended codes.
    pub fn is_busy(&self) -> bool {
        self.code & 0xff == ffi::SQLITE_BUSY
    }

    /// Returns the message with its kind, as users see it.
    pub fn labelled(&self) -> String {
        self.kind.label(&self.message)
    }
}

/// Runs a call that SQLite has made, and converts a panic to an error instead of aborting the host.
pub(crate) fn catch_panic<T>(call: impl FnOnce() -> VfsResult<T>) -> VfsResult<T> {
    let panicked = |_| {
        Err(VfsError::new(
            Kind::Internal,
            "a panic was contained; this is a bug in Maniac",
        ))
    };
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(call)).unwrap_or_else(panicked)
}

impl From<StoreError> for VfsError {
    fn from(error: StoreError) -> VfsError {
        let mut converted = VfsError::new(error.kind(), &error);
        if let StoreError::Log(LogError::AppendLockBusy { .. }) = &error {
            // After a plain `SQLITE_BUSY`, SQLite would keep the half-committed transaction open.
            converted.code = ffi::SQLITE_BUSY_TIMEOUT;
        }
        if let StoreError::PlainFile { path } = &error {
            converted.message += &format!(
                "; to use it together with a store, ATTACH 'file:{}?vfs=unix'",
                path.display()
            );
        }
        converted
    }
}

impl From<ConnectionError> for VfsError {
    fn from(error: ConnectionError) -> VfsError {
        match error {
            ConnectionError::Store(error) => error.into(),
            error => VfsError::new(error.kind(), &error),
        }
    }
}

macro_rules! convert_with_kind {
    ($($source:ty),*) => {$(
        impl From<$source> for VfsError {
            fn from(error: $source) -> VfsError {
                VfsError::new(error.kind(), &error)
            }
        }
    )*};
}

convert_with_kind!(
    FollowError,
    HistoryError,
    MergeError,
    MigrateError,
    SyncError
);

/// Converts the error of a statement that the extension ran.
impl From<rusqlite::Error> for VfsError {
    fn from(error: rusqlite::Error) -> VfsError {
        VfsError {
            code: ffi::SQLITE_ERROR,
            ..HostError::from(error).into()
        }
    }
}

impl From<HostError> for VfsError {
    fn from(error: HostError) -> VfsError {
        VfsError::new(error.kind, error)
    }
}

impl From<VfsError> for HostError {
    fn from(error: VfsError) -> HostError {
        HostError {
            kind: error.kind,
            message: error.message,
        }
    }
}

impl From<RouterError> for VfsError {
    fn from(error: RouterError) -> VfsError {
        match error {
            RouterError::Sql(error) => error.into(),
            RouterError::Store(error) => error.into(),
        }
    }
}

impl From<RemoteError> for VfsError {
    fn from(error: RemoteError) -> VfsError {
        match error {
            RemoteError::Store(error) => error.into(),
            error => VfsError::new(error.kind(), &error),
        }
    }
}

/// Writes a line to standard error. This avoids `eprintln!`, because a forked child could inherit
/// its lock in the locked state.
pub(crate) fn print(line: &str) {
    // Without a standard error, the line cannot be shown anywhere.
    let _ =
        duplicate_stderr().and_then(|mut stderr| stderr.write_all(format!("{line}\n").as_bytes()));
}

/// Writes a warning to SQLite's error log.
pub(crate) fn warn(message: &str) {
    log(ffi::SQLITE_WARNING, &format!("maniac: {message}"));
}

/// Prints and logs a warning for which a function's result has no place.
pub(crate) fn print_warning(message: &str) {
    print(&format!("maniac: warning: {message}"));
    warn(message);
}

/// Writes a message to SQLite's error log.
pub(crate) fn log(code: c_int, message: &str) {
    if let Ok(text) = CString::new(message.replace('\0', " ")) {
        // SAFETY: both are C strings, and the format takes one.
        unsafe { ffi::sqlite3_log(code, c"%s".as_ptr(), text.as_ptr()) };
    }
}

#[cfg(test)]
mod tests {
    use maniac_base::CODES;
    use rusqlite::ffi;

    #[test]
    fn the_codes_are_sqlites() {
        for codes in CODES {
            let (name, number) = codes.sqlite;
            let sqlite_number = match name {
                "SQLITE_BUSY" => ffi::SQLITE_BUSY,
                "SQLITE_BUSY_SNAPSHOT" => ffi::SQLITE_BUSY_SNAPSHOT,
                "SQLITE_INTERRUPT" => ffi::SQLITE_INTERRUPT,
                "SQLITE_ERROR" => ffi::SQLITE_ERROR,
                "SQLITE_MISUSE" => ffi::SQLITE_MISUSE,
                "SQLITE_CANTOPEN" => ffi::SQLITE_CANTOPEN,
                "SQLITE_READONLY" => ffi::SQLITE_READONLY,
                "SQLITE_IOERR_DATA" => ffi::SQLITE_IOERR_DATA,
                "SQLITE_IOERR" => ffi::SQLITE_IOERR,
                "SQLITE_FULL" => ffi::SQLITE_FULL,
                "SQLITE_INTERNAL" => ffi::SQLITE_INTERNAL,
                other => panic!("{other}"),
            };
            assert_eq!(number, sqlite_number, "{name}");
        }
    }
}
