//! What SQLite does with the names of files: deleting, looking, making them full paths.

use std::ffi::{CStr, CString, c_char, c_int};

use rusqlite::ffi;

use super::behind::{behind, passes_files_on};
use super::database::PROCESS;
use super::file::contain;
use super::private_cache;
use super::uri::{self, PlainName};
use crate::last_error::Newest;

/// Whether a name is that of a journal of a store, which lives and dies with its file handle.
///
/// # Safety
/// The arguments are SQLite's.
unsafe fn is_journal(vfs: *mut ffi::sqlite3_vfs, name: *const c_char) -> bool {
    // SAFETY: by the caller's word.
    let (name, all) = unsafe { (CStr::from_ptr(name).to_bytes(), !passes_files_on(vfs)) };
    let database = name.strip_suffix(b"-journal").or_else(|| name.strip_suffix(b"-wal"));
    database.is_some_and(|database| all || uri::names_a_store(database))
}

pub unsafe extern "C" fn delete(vfs: *mut ffi::sqlite3_vfs, name: *const c_char, sync_dir: c_int) -> c_int {
    // SAFETY: SQLite's C string, handed on.
    let call = || unsafe {
        // A super-journal is deleted after a rollback too, but only a commit wants that on disk.
        match sync_dir {
            0 => PROCESS.close_group(CStr::from_ptr(name).to_bytes()),
            _ => PROCESS.commit_group(CStr::from_ptr(name).to_bytes())?,
        }
        Ok(match (*behind(vfs)).xDelete {
            Some(delete) if !is_journal(vfs, name) => delete(behind(vfs), name, sync_dir),
            _ => ffi::SQLITE_OK,
        })
    };
    contain(Newest::of_thread, call)
}

pub unsafe extern "C" fn access(
    vfs: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    flags: c_int,
    out: *mut c_int,
) -> c_int {
    // SAFETY: SQLite's C string and place for the answer, handed on.
    let call = || unsafe {
        Ok(match (*behind(vfs)).xAccess {
            Some(access) if !is_journal(vfs, name) => access(behind(vfs), name, flags, out),
            _ => {
                *out = 0;
                ffi::SQLITE_OK
            }
        })
    };
    contain(Newest::of_thread, call)
}

pub unsafe extern "C" fn full_pathname(
    vfs: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    size: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: SQLite's C string and `size` bytes for the answer.
    let call = || unsafe {
        let Some(full) = (*behind(vfs)).xFullPathname else { return Ok(ffi::SQLITE_CANTOPEN) };
        let name = CStr::from_ptr(name);
        let plain = passes_files_on(vfs).then(|| PlainName::parse(name.to_bytes())).flatten();
        let is_store = plain.is_some() || !passes_files_on(vfs);
        let PlainName { path, query } = plain.unwrap_or(PlainName { path: name.to_bytes().into(), query: b"" });
        let (code, path) = if maniac_remote::is_url(&name.to_string_lossy()) {
            (ffi::SQLITE_OK, &name.to_bytes()[..name.count_bytes() - query.len()])
        } else {
            // Symbolic links are resolved without the parameters, which are appended again below.
            let Ok(path) = CString::new(&*path) else { return Ok(ffi::SQLITE_CANTOPEN) };
            let code = full(behind(vfs), path.as_ptr(), size, out);
            if code & 0xff != ffi::SQLITE_OK {
                return Ok(code);
            }
            (code, CStr::from_ptr(out).to_bytes())
        };
        let suffix = if is_store { private_cache::suffix(name) } else { b"" };
        let result = [path, suffix, query, b"\0"].concat();
        if result.len() > size as usize {
            return Ok(ffi::SQLITE_CANTOPEN);
        }
        std::ptr::copy_nonoverlapping(result.as_ptr(), out.cast::<u8>(), result.len());
        Ok(code)
    };
    contain(Newest::of_thread, call)
}
