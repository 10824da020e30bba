//! Builds and registers the two `sqlite3_vfs` objects.
//!
//! `maniac` opens every database as a store. `maniac-default` opens only the names of stores, and
//! leaves all others to the VFS that it wraps.

use std::ffi::{CStr, c_int};
use std::sync::atomic::Ordering;

use maniac_disk::os::ProcessLocal;
use parking_lot::Mutex;
use rusqlite::ffi;

use super::file::FileHandle;
use super::parent::{self, OwnVfs, StoresAndFiles, StoresOnly};
use super::{names, open};

/// Makes looking up and registering a VFS atomic.
static REGISTERING: ProcessLocal<Mutex<()>> = ProcessLocal::new(Mutex::default);

/// How connections come to use a VFS.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Selection {
    ByName,
    ByDefault,
}

/// Registers the VFS, once per process.
pub(crate) fn register() -> rusqlite::Result<()> {
    let _guard = REGISTERING.lock();
    // SAFETY: the platform's VFS and the registered one live as long as the process; the extension
    // is never unloaded.
    unsafe {
        if !ffi::sqlite3_vfs_find(StoresOnly::NAME.as_ptr()).is_null() {
            return Ok(());
        }
        // A null name returns the default VFS.
        let platform = ffi::sqlite3_vfs_find(std::ptr::null());
        if platform.is_null() {
            return Err(rusqlite::Error::SqliteFailure(
                ffi::Error::new(ffi::SQLITE_ERROR),
                None,
            ));
        }
        add(make::<StoresOnly>(platform), Selection::ByName)
    }
}

/// Makes `maniac-default` the default VFS for new connections, and returns its name.
pub(crate) fn become_default() -> rusqlite::Result<&'static str> {
    let _guard = REGISTERING.lock();
    // SAFETY: as in `register`.
    unsafe {
        let mut ours = ffi::sqlite3_vfs_find(StoresAndFiles::NAME.as_ptr());
        if ours.is_null() {
            let current = ffi::sqlite3_vfs_find(std::ptr::null());
            // If the host made `maniac` its default, wrap the platform's VFS instead.
            let is_maniac =
                current.is_null() || CStr::from_ptr((*current).zName) == StoresOnly::NAME;
            let parent = if is_maniac {
                StoresOnly::parent()
            } else {
                current
            };
            ours = make::<StoresAndFiles>(parent);
        }
        add(ours, Selection::ByDefault)?;
    }
    Ok(StoresAndFiles::NAME.to_str().expect("a name in ASCII"))
}

/// Creates a VFS with our methods that wraps another.
///
/// # Safety
/// `parent` is a registered VFS that lives as long as the process. The caller holds `REGISTERING`.
unsafe fn make<V: OwnVfs>(parent: *mut ffi::sqlite3_vfs) -> *mut ffi::sqlite3_vfs {
    // If the host has unregistered the VFS, `parent` may be one that uses its methods. So keep the
    // first parent, or the calls would go round in a circle.
    if V::parent().is_null() {
        V::parent_slot().store(parent, Ordering::Release);
    }

    // SAFETY: a zeroed VFS is valid, with every method `None`.
    let mut vfs: ffi::sqlite3_vfs = unsafe { std::mem::zeroed() };
    // SAFETY: guaranteed by the caller.
    let parent_vfs = unsafe { &*V::parent() };
    vfs.iVersion = 2;
    // A forwarded file uses the same memory for the parent's handle.
    vfs.szOsFile = parent_vfs.szOsFile.max(size_of::<FileHandle>() as c_int);
    vfs.mxPathname = parent_vfs.mxPathname;
    vfs.zName = V::NAME.as_ptr();
    vfs.xOpen = Some(open::open::<V>);
    vfs.xDelete = Some(names::delete::<V>);
    vfs.xAccess = Some(names::access::<V>);
    vfs.xFullPathname = Some(names::full_pathname::<V>);
    vfs.xDlOpen = Some(parent::dl_open::<V>);
    vfs.xDlError = Some(parent::dl_error::<V>);
    vfs.xDlSym = Some(parent::dl_sym::<V>);
    vfs.xDlClose = Some(parent::dl_close::<V>);
    vfs.xRandomness = Some(parent::randomness::<V>);
    vfs.xSleep = Some(parent::sleep::<V>);
    vfs.xCurrentTime = Some(parent::current_time::<V>);
    vfs.xGetLastError = Some(parent::get_last_error::<V>);
    if parent_vfs.iVersion >= 2 && parent_vfs.xCurrentTimeInt64.is_some() {
        vfs.xCurrentTimeInt64 = Some(parent::current_time_int64::<V>);
    }
    Box::into_raw(Box::new(vfs))
}

/// Registers a VFS with SQLite.
///
/// # Safety
/// `vfs` was created by [`make`].
unsafe fn add(vfs: *mut ffi::sqlite3_vfs, selection: Selection) -> rusqlite::Result<()> {
    let as_default = selection == Selection::ByDefault;
    // SAFETY: `make` made it, and it is never freed.
    match unsafe { ffi::sqlite3_vfs_register(vfs, as_default.into()) } {
        ffi::SQLITE_OK => Ok(()),
        code => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)),
    }
}
