//! Implements `xDelete`, `xAccess` and `xFullPathname`.
//!
//! Each forwards to the parent VFS. The deletion of a super-journal commits its group of stores.

use std::ffi::{CStr, CString, c_char, c_int};

use rusqlite::ffi;

use super::database::PROCESS;
use super::file::contain;
use super::parent::OwnVfs;
use super::private_cache;
use super::uri::{self, PlainName};
use crate::last_error::ErrorSlot;

/// Returns true if the name is that of a store's journal, which never exists on disk.
///
/// # Safety
/// `name` is a C string.
pub(crate) unsafe fn is_journal<V: OwnVfs>(name: *const c_char) -> bool {
    // SAFETY: guaranteed by the caller.
    let name = unsafe { CStr::from_ptr(name) }.to_bytes();
    let opens_only_stores = !V::FORWARDS_PLAIN_FILES;
    let database = name
        .strip_suffix(b"-journal")
        .or_else(|| name.strip_suffix(b"-wal"));
    database.is_some_and(|database| opens_only_stores || uri::names_a_store(database))
}

pub(crate) unsafe extern "C" fn delete<V: OwnVfs>(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    sync_dir: c_int,
) -> c_int {
    // SAFETY: SQLite's arguments are valid, and are forwarded unchanged.
    let call = || unsafe {
        // SQLite also deletes a super-journal after a rollback, but sets `sync_dir` only for a
        // commit.
        let group = CStr::from_ptr(name).to_bytes();
        if sync_dir == 0 {
            PROCESS.close_group(group);
        } else {
            PROCESS.commit_group(group)?;
        }
        // A store's journal is not on disk, so there is nothing to delete.
        Ok(match (*V::parent()).xDelete {
            Some(delete) if !is_journal::<V>(name) => delete(V::parent(), name, sync_dir),
            _ => ffi::SQLITE_OK,
        })
    };
    contain(ErrorSlot::of_thread, call)
}

pub(crate) unsafe extern "C" fn access<V: OwnVfs>(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    flags: c_int,
    out: *mut c_int,
) -> c_int {
    // SAFETY: SQLite's arguments are valid, and are forwarded unchanged.
    let call = || unsafe {
        Ok(match (*V::parent()).xAccess {
            Some(access) if !is_journal::<V>(name) => access(V::parent(), name, flags, out),
            _ => {
                // A store's journal never exists on disk.
                *out = 0;
                ffi::SQLITE_OK
            }
        })
    };
    contain(ErrorSlot::of_thread, call)
}

pub(crate) unsafe extern "C" fn full_pathname<V: OwnVfs>(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    size: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: `name` is a C string, and `out` has `size` bytes.
    let call = || unsafe {
        let Some(resolve) = (*V::parent()).xFullPathname else {
            return Ok(ffi::SQLITE_CANTOPEN);
        };
        let name = CStr::from_ptr(name);
        // Only `maniac-default` must tell stores from other files, and split off their parameters.
        let plain = if V::FORWARDS_PLAIN_FILES {
            PlainName::parse(name.to_bytes())
        } else {
            None
        };
        let is_store = plain.is_some() || !V::FORWARDS_PLAIN_FILES;
        let PlainName { path, query } = plain.unwrap_or(PlainName {
            path: name.to_bytes().into(),
            query: b"",
        });

        let (code, path) = if maniac_base::SourceKind::of(&name.to_string_lossy()).is_remote() {
            // A URL is not a file name, so the parent must not resolve it.
            let url = &name.to_bytes()[..name.count_bytes() - query.len()];
            (ffi::SQLITE_OK, url)
        } else {
            // Symbolic links are resolved without the parameters, which are appended again below.
            let Ok(path) = CString::new(&*path) else {
                return Ok(ffi::SQLITE_CANTOPEN);
            };
            let code = resolve(V::parent(), path.as_ptr(), size, out);
            if code & 0xff != ffi::SQLITE_OK {
                return Ok(code);
            }
            (code, CStr::from_ptr(out).to_bytes())
        };

        // The suffix keeps SQLite from sharing this connection's page cache.
        let suffix = if is_store {
            private_cache::suffix(name)
        } else {
            b""
        };
        let result = [path, suffix, query, b"\0"].concat();
        if result.len() > size as usize {
            return Ok(ffi::SQLITE_CANTOPEN);
        }
        std::ptr::copy_nonoverlapping(result.as_ptr(), out.cast::<u8>(), result.len());
        Ok(code)
    };
    // `contain` converts an error or a panic to a result code, and records its message.
    contain(ErrorSlot::of_thread, call)
}
