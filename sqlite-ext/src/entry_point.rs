//! `sqlite3_maniac_init`: called when the extension is loaded, and again for each connection opened
//! afterwards.

#![allow(unsafe_code)]

use std::ffi::{CString, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicPtr, Ordering};

use maniac_sqlite_host::Connection;
use rusqlite::ffi;

use crate::last_error::Registration;
use crate::{functions, tables, vfs};

type EntryPoint = unsafe extern "C" fn(
    *mut ffi::sqlite3,
    *mut *mut c_char,
    *mut ffi::sqlite3_api_routines,
) -> c_int;

/// The SQLite library that loaded the extension. Its function table is kept in statics, so there
/// can be only one.
static HOST: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());

/// # Safety
/// Called by SQLite with a connection and its function table.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn sqlite3_maniac_init(
    db: *mut ffi::sqlite3,
    error: *mut *mut c_char,
    api: *mut ffi::sqlite3_api_routines,
) -> c_int {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        // SAFETY: every SQLite's function table begins with the same functions, this one among
        // them.
        let version = unsafe { (*api).libversion_number.map(|version| version()) };
        if let Some(message) = version.and_then(too_old) {
            // SAFETY: `error` is null or takes a string of this host's allocator.
            unsafe { set_error(error, api, &message) };
            return ffi::SQLITE_ERROR;
        }

        // Identify the host by the address of its `sqlite3_malloc`, and refuse a second host.
        // SAFETY: SQLite hands over its own function table, which lives as long as the library.
        let host = unsafe { (*api).malloc }
            .map_or(std::ptr::null_mut(), |function| function as *mut c_void);
        // `sqlite3_is_interrupted` is newer than the bindings, so it is looked up by its position.
        // SAFETY: as above.
        if let Some(version) = unsafe { (*api).libversion_number } {
            // SAFETY: the version was read from this function table.
            unsafe { vfs::find_is_interrupted(api, version()) };
        }
        let claim = HOST.compare_exchange(
            std::ptr::null_mut(),
            host,
            Ordering::AcqRel,
            Ordering::Acquire,
        );
        if claim.is_err_and(|first_host| first_host != host) {
            // SAFETY: `error` is null or takes a string of this host's allocator.
            unsafe {
                set_error(
                    error,
                    api,
                    c"maniac is in use by another copy of SQLite in this process",
                )
            };
            return ffi::SQLITE_ERROR;
        }

        // SAFETY: the arguments are SQLite's own.
        unsafe { rusqlite::Connection::extension_init2(db, error, api, set_up) }
    }));
    outcome.unwrap_or(ffi::SQLITE_INTERNAL)
}

/// Returns an error message if the host is too old to have all functions that the extension calls.
fn too_old(version: c_int) -> Option<CString> {
    // SQLite encodes the version X.Y.Z as X * 1,000,000 + Y * 1,000 + Z.
    let dotted = |number: c_int| {
        format!(
            "{}.{}.{}",
            number / 1_000_000,
            number / 1000 % 1000,
            number % 1000
        )
    };
    let needed = ffi::SQLITE_VERSION_NUMBER;
    if version >= needed {
        return None;
    }
    let message = format!(
        "maniac needs SQLite {} or newer, and this is {}",
        dotted(needed),
        dotted(version)
    );
    Some(CString::new(message).expect("text without a zero"))
}

/// The entry point for later connections. An auto-extension must return exactly `SQLITE_OK`:
/// otherwise SQLite skips the remaining ones, and `sqlite3_open` fails with extended result codes.
/// A program that links the extension statically registers this function.
///
/// # Safety
/// Called by SQLite with a connection and its function table.
#[unsafe(export_name = "sqlite3_maniac_auto_init")]
pub(crate) unsafe extern "C" fn auto_init(
    db: *mut ffi::sqlite3,
    error: *mut *mut c_char,
    api: *mut ffi::sqlite3_api_routines,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    match unsafe { sqlite3_maniac_init(db, error, api) } {
        ffi::SQLITE_OK_LOAD_PERMANENTLY => ffi::SQLITE_OK,
        code => code,
    }
}

/// Passes an error message to the host, as a string that the host has allocated and will free.
///
/// # Safety
/// `api` is the host's function table, and `error` is null or writable.
unsafe fn set_error(
    error: *mut *mut c_char,
    api: *mut ffi::sqlite3_api_routines,
    text: &std::ffi::CStr,
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if !error.is_null()
            && let Some(format) = (*api).mprintf
        {
            *error = format(c"%s".as_ptr(), text.as_ptr());
        }
    }
}

/// Initializes a connection, and on the first call the process. Returning `true` keeps the library
/// loaded permanently, because the VFS outlives the connection that loaded it.
fn set_up(connection: rusqlite::Connection) -> rusqlite::Result<bool> {
    let connection = Connection::from(connection);
    maniac_logging::init();
    vfs::register()?;
    // An interrupt then also ends the wait for a page that is being downloaded.
    maniac_remote::set_interrupt_check(vfs::is_reader_interrupted);
    // SAFETY: only the handle's address is used.
    let registration = Registration::new(unsafe { connection.handle() });
    tables::register(&connection, &registration.error_slot)?;
    functions::register(&connection, registration)?;
    // SAFETY: SQLite declares auto-extensions without arguments and calls them with those of an
    // entry point, as its documentation says; the list takes each function once.
    let code = unsafe {
        let entry_point = auto_init as EntryPoint;
        ffi::sqlite3_auto_extension(Some(std::mem::transmute::<
            EntryPoint,
            unsafe extern "C" fn(),
        >(entry_point)))
    };
    if code == ffi::SQLITE_OK {
        Ok(true)
    } else {
        Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None))
    }
}

#[cfg(test)]
mod tests {
    use super::too_old;

    #[test]
    fn an_old_host_gets_the_required_version() {
        let message = too_old(3_033_000).expect("3.33.0 is too old");
        assert_eq!(
            message.to_str(),
            Ok("maniac needs SQLite 3.34.1 or newer, and this is 3.33.0")
        );
        assert_eq!(too_old(3_034_001), None);
        assert_eq!(too_old(3_054_001), None);
    }
}
