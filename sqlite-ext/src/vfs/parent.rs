//! Declares our two VFSes, and forwards calls to the parent VFS that each of them wraps.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicPtr, Ordering};

use rusqlite::ffi;

use super::waiting;

/// One of our two VFSes. Each has its own instances of the methods, which find their state here.
///
/// A method must ignore the `sqlite3_vfs` that it is called with. Libraries such as PROJ copy the
/// methods of the default VFS into an object of their own, as those of SQLite's VFS allow.
pub(crate) trait OwnVfs {
    const NAME: &'static CStr;
    /// True if files that are not stores go to the parent.
    const FORWARDS_PLAIN_FILES: bool;

    /// Returns where the parent is kept. It is set once, before the VFS is registered.
    fn parent_slot() -> &'static AtomicPtr<ffi::sqlite3_vfs>;

    /// Returns the VFS that this one wraps.
    fn parent() -> *mut ffi::sqlite3_vfs {
        Self::parent_slot().load(Ordering::Acquire)
    }
}

/// `maniac`, which opens every database as a store. Its parent is the *platform's* VFS: the one
/// that was the default when the extension was loaded.
pub(crate) struct StoresOnly;

impl OwnVfs for StoresOnly {
    const NAME: &'static CStr = c"maniac";
    const FORWARDS_PLAIN_FILES: bool = false;

    fn parent_slot() -> &'static AtomicPtr<ffi::sqlite3_vfs> {
        static PARENT: AtomicPtr<ffi::sqlite3_vfs> = AtomicPtr::new(std::ptr::null_mut());
        &PARENT
    }
}

/// `maniac-default`, which opens only the names of stores.
pub(crate) struct StoresAndFiles;

impl OwnVfs for StoresAndFiles {
    const NAME: &'static CStr = c"maniac-default";
    const FORWARDS_PLAIN_FILES: bool = true;

    fn parent_slot() -> &'static AtomicPtr<ffi::sqlite3_vfs> {
        static PARENT: AtomicPtr<ffi::sqlite3_vfs> = AtomicPtr::new(std::ptr::null_mut());
        &PARENT
    }
}

/// Returns the name of the platform's VFS.
pub(crate) fn platform_name() -> CString {
    // SAFETY: a registered VFS has a name and is never freed.
    unsafe { CStr::from_ptr((*StoresOnly::parent()).zName) }.to_owned()
}

/// Implements `xSleep`. A busy handler that calls it waits in the write queue instead.
pub(crate) unsafe extern "C" fn sleep<V: OwnVfs>(
    _: *mut ffi::sqlite3_vfs,
    microseconds: c_int,
) -> c_int {
    let waited = catch_unwind(|| waiting::sleep(microseconds)).unwrap_or(false);
    if waited {
        return microseconds;
    }
    // SAFETY: the parent is a valid VFS.
    unsafe {
        match (*V::parent()).xSleep {
            Some(sleep) => sleep(V::parent(), microseconds),
            None => 0,
        }
    }
}

/// Reports the Julian day in milliseconds. The time stands still for the script of a migration.
pub(crate) unsafe extern "C" fn current_time_int64<V: OwnVfs>(
    vfs: *mut ffi::sqlite3_vfs,
    out: *mut i64,
) -> c_int {
    const UNIX_EPOCH_MS: i64 = 210_866_760_000_000;
    // SAFETY: the arguments are SQLite's own.
    unsafe {
        let Some(time_ms) = maniac_migrate::script_time_ms() else {
            return real_time::<V>(vfs, out);
        };
        *out = UNIX_EPOCH_MS.saturating_add(time_ms);
    }
    ffi::SQLITE_OK
}

/// Defines methods that only call the parent VFS.
macro_rules! forward {
    ($($name:ident => $method:ident($($arg:ident: $type:ty),*) -> $result:ty, or $default:expr;)*) => {$(
        pub(super) unsafe extern "C" fn $name<V: OwnVfs>(
            _: *mut ffi::sqlite3_vfs,
            $($arg: $type),*
        ) -> $result {
            // SAFETY: SQLite's arguments are forwarded unchanged to a valid VFS.
            unsafe {
                match (*V::parent()).$method {
                    Some(method) => method(V::parent(), $($arg),*),
                    None => $default,
                }
            }
        }
    )*};
}

type Symbol = Option<unsafe extern "C" fn(*mut ffi::sqlite3_vfs, *mut c_void, *const c_char)>;

forward! {
    dl_open => xDlOpen(name: *const c_char) -> *mut c_void, or std::ptr::null_mut();
    dl_error => xDlError(size: c_int, out: *mut c_char) -> (), or ();
    dl_sym => xDlSym(handle: *mut c_void, name: *const c_char) -> Symbol, or None;
    dl_close => xDlClose(handle: *mut c_void) -> (), or ();
    randomness => xRandomness(size: c_int, out: *mut c_char) -> c_int, or 0;
    current_time => xCurrentTime(out: *mut f64) -> c_int, or ffi::SQLITE_ERROR;
    get_last_error => xGetLastError(size: c_int, out: *mut c_char) -> c_int, or 0;
    real_time => xCurrentTimeInt64(out: *mut i64) -> c_int, or ffi::SQLITE_ERROR;
}
