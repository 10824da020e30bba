//! Finds out why SQLite asks for a lock, from the statements that its connection is running.
//!
//! A node of a cluster that may be behind treats reads, writes and the loading of the schema
//! differently. The hash of a write's text lets it recognize the statement's retries.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::hash::{DefaultHasher, Hasher};

use maniac_connection::{LockPurpose, WriteCounters};
use maniac_sqlite_format::tokens;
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
    let visit = |text: &CStr, writes: bool| {
        is_running = true;
        is_writing |= writes;
        texts.write(text.to_bytes_with_nul());
    };
    // SAFETY: guaranteed by the caller.
    unsafe { visit_running(connection, visit) };
    if is_writing {
        LockPurpose::Write(texts.finish())
    } else if is_running {
        LockPurpose::Read
    } else {
        LockPurpose::NoStatement
    }
}

/// Returns what a connection has counted of its writes.
///
/// # Safety
/// As for [`lock_purpose`].
pub(crate) unsafe fn write_counters(connection: *mut ffi::sqlite3) -> WriteCounters {
    if connection.is_null() {
        return WriteCounters::default();
    }
    // SAFETY: guaranteed by the caller.
    unsafe {
        WriteCounters {
            changes: ffi::sqlite3_total_changes(connection).cast_unsigned(),
            last_rowid: ffi::sqlite3_last_insert_rowid(connection),
        }
    }
}

/// Returns true if the connection is running `VACUUM INTO`. It visits every prepared statement.
///
/// # Safety
/// As for [`lock_purpose`].
pub(crate) unsafe fn runs_vacuum_into(connection: *mut ffi::sqlite3) -> bool {
    if connection.is_null() {
        return false;
    }
    let mut is_found = false;
    let visit = |text: &CStr, writes: bool| {
        // Most statements are long and have no such word, which is cheaper to see than their tokens.
        let mut words = text.to_bytes().windows("vacuum".len());
        if writes && words.any(|word| word.eq_ignore_ascii_case(b"vacuum")) {
            let text = text.to_string_lossy();
            let tokens = tokens(&text).unwrap_or_default();
            let has = |keyword| tokens.iter().position(|token| token.is(keyword));
            is_found |= has("VACUUM").is_some_and(|at| Some(at) < has("INTO"));
        }
    };
    // SAFETY: guaranteed by the caller.
    unsafe { visit_running(connection, visit) };
    is_found
}

/// Calls `visit` with the text of each running statement, and with whether the statement writes.
///
/// # Safety
/// `connection` is open, and in use by this thread.
unsafe fn visit_running(connection: *mut ffi::sqlite3, mut visit: impl FnMut(&CStr, bool)) {
    // SAFETY: guaranteed by the caller. No statement is finalized while this thread is in the VFS.
    unsafe {
        let mut statement = ffi::sqlite3_next_stmt(connection, std::ptr::null_mut());
        while !statement.is_null() {
            if ffi::sqlite3_stmt_busy(statement) != 0 {
                let text = ffi::sqlite3_sql(statement);
                let text = if text.is_null() {
                    c""
                } else {
                    CStr::from_ptr(text)
                };
                visit(text, ffi::sqlite3_stmt_readonly(statement) == 0);
            }
            statement = ffi::sqlite3_next_stmt(connection, statement);
        }
    }
}
