//! What a function learns from its call: the store that the connection has open, whether it may change that, whether somebody
//! still waits for it.

#![allow(unsafe_code)]

use std::ptr::null_mut;

use maniac_store::Moment;
use rusqlite::functions::Context;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Result, ffi};

use crate::connection::with_database;
use crate::errors::{VfsError, VfsResult, sql};
use crate::vfs::{self, Database};

/// A version as a number or text, or a time; nothing for NULL.
pub fn moment(value: ValueRef<'_>) -> Option<Result<Moment>> {
    let text = match value {
        ValueRef::Null => return None,
        ValueRef::Integer(version) => version.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(text) | ValueRef::Blob(text) => String::from_utf8_lossy(text).into_owned(),
    };
    Some(Moment::parse(&text).map_err(sql))
}

/// Refuses a function that changes a store or a file to a connection that only reads. Everything that has
/// a lasting effect asks here.
pub fn check_writable(context: &Context<'_>, function: &str) -> Result<()> {
    let why = on_store(context, |database| {
        let path = database.store().path().display();
        Ok(match (database.store().is_writable(), database.is_read_only()) {
            (false, _) => Some(format!("this process has no permission to write to {path}")),
            (true, true) => Some("the store is open read-only (mode=ro or at=)".to_owned()),
            (true, false) => None,
        })
    })?;
    // SAFETY: the connection is the one that is calling the function.
    let connection = unsafe { context.get_connection() }?;
    refuse(&connection, function, why)
}

/// Refuses to a connection that only reads what concerns more than the store that it has open, if it has one.
pub fn check_may_change(context: &Context<'_>, function: &str) -> Result<()> {
    // SAFETY: the connection is the one that is calling the function.
    let connection = unsafe { context.get_connection() }?;
    let read_only = connection.is_readonly("main")?;
    refuse(&connection, function, read_only.then(|| "the database is open read-only".to_owned()))
}

fn refuse(connection: &Connection, function: &str, why: Option<String>) -> Result<()> {
    let query_only: bool = connection.pragma_query_value(None, "query_only", |row| row.get(0))?;
    match why.or(query_only.then(|| "PRAGMA query_only is on".to_owned())) {
        None => Ok(()),
        Some(why) => {
            let message = format!("attempt to write a readonly database: {function} is refused because {why}");
            Err(sql(VfsError::new(ffi::SQLITE_READONLY, message)))
        }
    }
}

/// Does something with the store's database that the calling connection works on.
pub fn on_store<T>(context: &Context<'_>, call: impl FnOnce(&mut Database) -> VfsResult<T>) -> Result<T> {
    // SAFETY: the connection is the one that is calling the function.
    unsafe {
        let connection = context.get_connection()?;
        with_database(connection.handle(), call).map_err(sql)
    }
}

/// Whether whoever called a function still waits for it.
pub fn go_on(context: &Context<'_>) -> Result<impl Fn() -> bool> {
    // SAFETY: the connection is the one that is calling the function, and stays open as long as the call, which what
    // is returned can't outlive.
    let handle: *mut ffi::sqlite3 = unsafe { context.get_connection()?.handle() };
    // SAFETY: as above.
    Ok(move || unsafe { !vfs::is_interrupted(handle) && !parser_is_interrupted(handle) })
}

/// SQLite before 3.41 has no call that tells of an interrupt, but its parser refuses even an empty text then.
///
/// # Safety
/// `connection` is open, and a function of it is running on this thread.
unsafe fn parser_is_interrupted(connection: *mut ffi::sqlite3) -> bool {
    let mut statement = null_mut();
    // SAFETY: by the caller's word; a text without a statement makes none that would have to be finalized.
    unsafe {
        ffi::sqlite3_prepare_v2(connection, c" ".as_ptr(), -1, &mut statement, null_mut()) == ffi::SQLITE_INTERRUPT
    }
}
