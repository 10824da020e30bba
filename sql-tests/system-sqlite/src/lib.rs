//! Gives the unit tests of the SQLite extension's crates a real SQLite in their own process.
//!
//! These crates call SQLite through the function table that a host passes to an extension. This
//! crate obtains that table from the library of the `sqlite3` command.

#![allow(unsafe_code)]

use std::ffi::{c_char, c_int};
use std::ptr::null_mut;
use std::sync::Once;

use rusqlite::{Connection, ffi};

/// The entry point of an extension.
pub type EntryPoint = unsafe extern "C" fn(
    *mut ffi::sqlite3,
    *mut *mut c_char,
    *mut ffi::sqlite3_api_routines,
) -> c_int;

// The name without a version exists only if the development package is installed.
#[cfg_attr(
    target_os = "linux",
    link(name = "libsqlite3.so.0", kind = "dylib", modifiers = "+verbatim")
)]
#[cfg_attr(target_os = "macos", link(name = "sqlite3"))]
unsafe extern "C" {
    fn sqlite3_auto_extension(entry_point: EntryPoint) -> c_int;
    fn sqlite3_open(name: *const c_char, db: *mut *mut ffi::sqlite3) -> c_int;
    fn sqlite3_close(db: *mut ffi::sqlite3) -> c_int;
}

/// Has SQLite call an entry point for each connection. It must initialize rusqlite. Only the first
/// call of a process has an effect.
pub fn load(entry_point: EntryPoint) {
    static LOADED: Once = Once::new();
    // SAFETY: the functions have the signatures of sqlite3.h, and the connection is closed once.
    LOADED.call_once(|| unsafe {
        let mut db = null_mut();
        sqlite3_auto_extension(entry_point);
        assert_eq!(sqlite3_open(c":memory:".as_ptr(), &mut db), ffi::SQLITE_OK);
        sqlite3_close(db);
    });
}

/// Opens a database in memory, and runs a script on it.
pub fn database(script: &str) -> Connection {
    unsafe extern "C" fn init(
        db: *mut ffi::sqlite3,
        error: *mut *mut c_char,
        api: *mut ffi::sqlite3_api_routines,
    ) -> c_int {
        // SAFETY: the arguments are SQLite's own.
        unsafe { Connection::extension_init2(db, error, api, |_| Ok(false)) }
    }
    load(init);
    let db = Connection::open_in_memory().unwrap();
    db.execute_batch(script).expect(script);
    db
}

/// Returns the result of a query, with commas between values and spaces between rows.
pub fn rows(db: &Connection, query: &str) -> String {
    use rusqlite::types::Value;
    let text = |value| match value {
        Value::Integer(number) => number.to_string(),
        Value::Text(text) => text,
        other => format!("{other:?}"),
    };
    let mut statement = db.prepare(query).expect(query);
    let rows = statement.query_map([], |row| {
        let values = (0..row.as_ref().column_count()).map(|n| text(row.get_unwrap(n)));
        Ok(Vec::from_iter(values).join(","))
    });
    Vec::from_iter(rows.unwrap().map(Result::unwrap)).join(" ")
}
