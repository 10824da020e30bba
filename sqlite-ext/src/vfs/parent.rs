//! Forwards calls to the parent VFS, which each of our two VFSes wraps.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicPtr, Ordering};

use rusqlite::ffi;

use super::waiting;

pub(crate) const NAME: &CStr = c"maniac";
/// This is a static because its address identifies the `maniac-default` VFS.
pub(crate) static DEFAULT_NAME: &CStr = c"maniac-default";

/// The VFS that was the default when the extension was loaded.
static PLATFORM: AtomicPtr<ffi::sqlite3_vfs> = AtomicPtr::new(std::ptr::null_mut());

pub(crate) fn platform() -> *mut ffi::sqlite3_vfs {
    PLATFORM.load(Ordering::Acquire)
}

pub(crate) fn set_platform(vfs: *mut ffi::sqlite3_vfs) {
    PLATFORM.store(vfs, Ordering::Release);
}

/// Returns the VFS that `vfs` wraps.
///
/// # Safety
/// `vfs` was created by the `register` module.
pub(crate) unsafe fn parent(vfs: *mut ffi::sqlite3_vfs) -> *mut ffi::sqlite3_vfs {
    // SAFETY: guaranteed by the caller. A registered VFS is never modified.
    unsafe { (*vfs).pAppData.cast() }
}

/// Returns true if `vfs` forwards files that are not stores to its parent.
///
/// # Safety
/// As for [`parent`].
pub(crate) unsafe fn forwards_plain_files(vfs: *mut ffi::sqlite3_vfs) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe { (*vfs).zName == DEFAULT_NAME.as_ptr() }
}

/// Returns the name of the platform's VFS.
pub(crate) fn platform_name() -> CString {
    // SAFETY: a registered VFS has a name and is never freed.
    unsafe { CStr::from_ptr((*platform()).zName) }.to_owned()
}

/// Implements `xSleep`. A busy handler that calls it waits in the write queue instead.
pub(crate) unsafe extern "C" fn sleep(vfs: *mut ffi::sqlite3_vfs, microseconds: c_int) -> c_int {
    let waited = catch_unwind(|| waiting::sleep(microseconds)).unwrap_or(false);
    if waited {
        return microseconds;
    }
    // SAFETY: `vfs` is ours, so its parent is a valid VFS.
    unsafe {
        match (*parent(vfs)).xSleep {
            Some(sleep) => sleep(parent(vfs), microseconds),
            None => 0,
        }
    }
}

/// Reports the Julian day in milliseconds. The time stands still for the script of a migration.
pub(crate) unsafe extern "C" fn current_time_int64(
    vfs: *mut ffi::sqlite3_vfs,
    out: *mut i64,
) -> c_int {
    const UNIX_EPOCH_MS: i64 = 210_866_760_000_000;
    // SAFETY: the arguments are SQLite's own.
    unsafe {
        let Some(time_ms) = maniac_migrate::script_time_ms() else {
            return real_time(vfs, out);
        };
        *out = UNIX_EPOCH_MS.saturating_add(time_ms);
    }
    ffi::SQLITE_OK
}

/// Defines methods that only call the parent VFS.
macro_rules! forward {
    ($($name:ident => $method:ident($($arg:ident: $type:ty),*) -> $result:ty, or $default:expr;)*) => {$(
        pub(super) unsafe extern "C" fn $name(vfs: *mut ffi::sqlite3_vfs, $($arg: $type),*) -> $result {
            // SAFETY: SQLite's arguments are forwarded unchanged to a valid VFS.
            unsafe {
                match (*parent(vfs)).$method {
                    Some(method) => method(parent(vfs), $($arg),*),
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
