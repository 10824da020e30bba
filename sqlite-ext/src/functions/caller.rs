//! Gives a function access to its arguments and to the calling connection's store and state.

#![allow(unsafe_code)]

use maniac_base::Kind;
use maniac_history::relations::Point;
use maniac_store::VersionRef;
use rusqlite::functions::Context;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Result};

use crate::connection::{check_own_transaction, is_interrupted, is_main_a_store, with_database};
use crate::errors::{VfsError, VfsResult, sql};
use crate::last_error;
use crate::vfs::Database;

/// Parses a version, time or tag. Returns `None` for NULL.
pub fn version_ref(value: ValueRef<'_>) -> Option<Result<VersionRef>> {
    let text = match value {
        ValueRef::Null => return None,
        ValueRef::Integer(version) => version.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(text) | ValueRef::Blob(text) => String::from_utf8_lossy(text).into_owned(),
    };
    Some(VersionRef::parse(&text).map_err(sql))
}

/// Reads the argument at `index` as a version, time or tag. It must not be NULL.
pub fn point(context: &Context<'_>, index: usize) -> Result<Point> {
    match context.get_raw(index) {
        ValueRef::Integer(version) => Ok(Point::Version(version)),
        _ => context.get(index).map(Point::Text),
    }
}

/// Reads an optional text argument. Returns `None` if it is missing or NULL.
pub fn optional(context: &Context<'_>, index: usize) -> Result<Option<String>> {
    if index < context.len() { context.get(index) } else { Ok(None) }
}

/// Runs `call` with the calling connection and its `should_continue`. The connection's `main` must
/// be a store without an open transaction.
pub fn with_own_transaction<T>(
    context: &Context<'_>,
    function: &str,
    call: impl FnOnce(&Connection, &dyn Fn() -> bool) -> VfsResult<T>,
) -> Result<T> {
    // SAFETY: the connection is the one that is calling the function.
    let db = unsafe { context.get_connection() }?;
    let should_continue = should_continue(context)?;
    check_own_transaction(&db, function).and_then(|()| call(&db, &should_continue)).map_err(sql)
}

/// Returns the message of the calling connection's last error.
pub fn last_error(context: &Context<'_>) -> Result<Option<String>> {
    // SAFETY: the connection is the one that is calling the function.
    let connection = unsafe { context.get_connection() }?;
    Ok(last_error::message(last_error::id_of(&connection)))
}

/// Fails unless the connection has a store open for writing.
pub fn check_writable(context: &Context<'_>, function: &str) -> Result<()> {
    let why = with_store(context, |database| {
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

/// Returns true if the connection's store is an attached database, and not `main`.
pub fn is_store_attached(context: &Context<'_>) -> Result<bool> {
    // SAFETY: the connection is the one that is calling the function.
    Ok(!is_main_a_store(&*unsafe { context.get_connection() }?).map_err(sql)?)
}

/// Fails if the connection is read-only. It need not have a store open.
pub fn check_connection_writable(context: &Context<'_>, function: &str) -> Result<()> {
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
            Err(sql(VfsError::new(Kind::ReadOnly, message)))
        }
    }
}

/// Runs `call` with the calling connection's store.
pub fn with_store<T>(context: &Context<'_>, call: impl FnOnce(&mut Database) -> VfsResult<T>) -> Result<T> {
    // SAFETY: the connection is the one that is calling the function.
    unsafe {
        let connection = context.get_connection()?;
        with_database(connection.handle(), call).map_err(sql)
    }
}

/// Returns a closure that returns false once the calling statement is interrupted.
pub fn should_continue(context: &Context<'_>) -> Result<impl Fn() -> bool> {
    // SAFETY: the calling connection stays open during the call, and the closure borrows `context`.
    let connection = unsafe { context.get_connection() }?;
    Ok(move || !is_interrupted(&connection))
}
