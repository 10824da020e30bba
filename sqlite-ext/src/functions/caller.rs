//! Gives a function access to its arguments and to the calling connection's store and state.

#![allow(unsafe_code)]

use maniac_base::Kind;
use maniac_history::relations::Point;
use maniac_sqlite_host::{Branch, Vfs};
use maniac_store::VersionRef;
use rusqlite::functions::{ConnectionRef, Context};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Result};

use super::progress::Progress;
use crate::connection::{StoreVfs, branch_of, schema_of, with_session};
use crate::errors::{VfsError, VfsResult, invalid_call, sql};
use crate::last_error;
use crate::vfs::Database;

/// Returns the connection that is calling the function.
pub fn connection<'c>(context: &'c Context<'_>) -> Result<ConnectionRef<'c>> {
    // SAFETY: the reference borrows `context`, and no function sends it to another thread.
    unsafe { context.get_connection() }
}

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

/// Returns true if the call has an argument at `index`, which can only be `word`.
pub fn flag(context: &Context<'_>, index: usize, word: &str, usage: &str) -> Result<bool> {
    let is_given = index < context.len();
    if is_given && context.get_raw(index) != word.into() { Err(invalid_call(usage)) } else { Ok(is_given) }
}

/// Runs `call` with the calling connection and its branch. The connection's `main` must be a store
/// without an open transaction.
pub fn with_own_transaction<T>(
    context: &Context<'_>,
    function: &str,
    call: impl FnOnce(&Connection, Branch) -> VfsResult<T>,
) -> Result<T> {
    let db = connection(context)?;
    branch_of(&db, function).and_then(|branch| call(&db, branch)).map_err(sql)
}

/// Returns the message of the calling connection's last error.
pub fn last_error(context: &Context<'_>) -> Result<Option<String>> {
    let connection = connection(context)?;
    Ok(last_error::message(last_error::id_of(&connection)))
}

/// Fails unless the connection has a store open for writing.
pub fn check_writable(context: &Context<'_>, function: &str) -> Result<()> {
    let why = with_store(context, |database| {
        let path = database.store().path().display();
        Ok(match (database.store().is_writable(), database.connection.is_read_only()) {
            (false, _) => Some(format!("this process has no permission to write to {path}")),
            (true, true) => Some("the store is open read-only (mode=ro or at=)".to_owned()),
            (true, false) => None,
        })
    })?;
    let connection = connection(context)?;
    refuse(&connection, function, why)
}

/// Returns true if the connection's store is an attached database, and not `main`.
pub fn is_store_attached(context: &Context<'_>) -> Result<bool> {
    Ok(schema_of(&*connection(context)?).map_err(sql)? != "main")
}

/// Fails if the connection is read-only. It need not have a store open.
pub fn check_connection_writable(context: &Context<'_>, function: &str) -> Result<()> {
    let connection = connection(context)?;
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
    with_session(&*connection(context)?, |session| call(&mut session.database)).map_err(sql)
}

/// Returns a closure that returns false once the calling statement is interrupted.
pub fn should_continue(context: &Context<'_>) -> Result<impl Fn() -> bool> {
    let connection = connection(context)?;
    Ok(move || !StoreVfs.is_interrupted(&connection))
}

/// Returns a closure that shows completed and total bytes, and returns false after an interrupt.
pub fn progress(context: &Context<'_>, verb: &'static str) -> Result<impl Fn(u64, u64) -> bool> {
    let (should_continue, bar) = (should_continue(context)?, Progress::new(verb));
    Ok(move |done, total| {
        bar.report(done, total);
        should_continue()
    })
}
