//! Finds out why SQLite asks for a lock, from the statements that its connection is running.
//!
//! A node of a cluster that may be behind treats reads, writes and the loading of the schema
//! differently. The hash of a write's text lets it recognize the statement's retries.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::hash::{DefaultHasher, Hasher};

use maniac_connection::LockPurpose;
use rusqlite::ffi;

/// Returns the purpose of the lock that SQLite is taking. It visits every prepared statement, so it
/// is not for the path that every transaction takes.
///
/// # Safety
/// `connection` is null, or open and in use by this thread.
pub(crate) unsafe fn lock_purpose(connection: *mut ffi::sqlite3) -> LockPurpose {
    if connection.is_null() {
        return LockPurpose::Read;
    }
    let mut is_running = false;
    let mut is_writing = false;
    let mut texts = DefaultHasher::new();
    // SAFETY: guaranteed by the caller. No statement is finalized while this thread is in the VFS.
    unsafe {
        let mut statement = ffi::sqlite3_next_stmt(connection, std::ptr::null_mut());
        while !statement.is_null() {
            if ffi::sqlite3_stmt_busy(statement) != 0 {
                is_running = true;
                is_writing |= ffi::sqlite3_stmt_readonly(statement) == 0;
                let text = ffi::sqlite3_sql(statement);
                if !text.is_null() {
                    texts.write(CStr::from_ptr(text).to_bytes_with_nul());
                }
            }
            statement = ffi::sqlite3_next_stmt(connection, statement);
        }
    }
    if is_writing {
        LockPurpose::Write(texts.finish())
    } else if is_running {
        LockPurpose::Read
    } else {
        LockPurpose::NoStatement
    }
}
