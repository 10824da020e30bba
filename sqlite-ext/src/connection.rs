//! Finds the store that a connection has open.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::ptr::null_mut;
use std::time::Duration;

use maniac_connection::BranchWriter;
use rusqlite::{Connection, ffi};

use crate::errors::{VfsError, VfsResult};
use crate::vfs::{self, Database, PROCESS, database_of};

/// Runs `call` with the connection's store: `main` if that is a store, or else the first attached
/// one.
///
/// # Safety
/// `db` is an open connection, and the call comes from one of its functions or virtual tables.
pub unsafe fn with_database<T>(
    db: *mut ffi::sqlite3,
    call: impl FnOnce(&mut Database) -> VfsResult<T>,
) -> VfsResult<T> {
    // SAFETY: guaranteed by the caller; a connection's files are used by the thread that is inside
    // the connection, and no other reference to the database is held while SQL functions run.
    unsafe {
        let schema = schema_of(db)?;
        let database = CString::new(schema).ok().and_then(|name| database_named(db, &name));
        let database = database.ok_or_else(no_store)?;
        database.store().cluster_node().wait_for_pending()?;
        call(database)
    }
}

/// Returns the schema name of the database that [`with_database`] uses.
///
/// # Safety
/// As for [`with_database`].
pub unsafe fn schema_of(db: *mut ffi::sqlite3) -> VfsResult<String> {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if database_named(db, c"main").is_some() {
            return Ok("main".into());
        }
        let names = schema_names(&Connection::from_handle(db).map_err(VfsError::sql)?).map_err(VfsError::sql)?;
        let is_store =
            |name: &String| CString::new(name.as_str()).is_ok_and(|name| database_named(db, &name).is_some());
        names.into_iter().find(is_store).ok_or_else(no_store)
    }
}

fn no_store() -> VfsError {
    let message = "this connection has no store open; open one with file:NAME.maniac?vfs=maniac";
    VfsError::input(message)
}

unsafe fn database_named<'a>(db: *mut ffi::sqlite3, schema: &CStr) -> Option<&'a mut Database> {
    let mut file: *mut ffi::sqlite3_file = null_mut();
    // SAFETY: guaranteed by the caller.
    unsafe {
        let out = (&raw mut file).cast();
        let code = ffi::sqlite3_file_control(db, schema.as_ptr(), ffi::SQLITE_FCNTL_FILE_POINTER, out);
        if code == ffi::SQLITE_OK { database_of(file) } else { None }
    }
}

fn schema_names(connection: &Connection) -> rusqlite::Result<Vec<String>> {
    connection.prepare("SELECT name FROM main.pragma_database_list")?.query_map((), |row| row.get(0))?.collect()
}

/// Runs `call` with the store of a connection that the current thread is using.
pub fn with_database_of<T>(db: &Connection, call: impl FnOnce(&mut Database) -> VfsResult<T>) -> VfsResult<T> {
    // SAFETY: a `Connection` is open and is not shared between threads. Callers run no statement
    // inside `call`, so there is no other reference to the database.
    unsafe { with_database(db.handle(), call) }
}

/// Returns false if the connection's store is an attached database. Fails if it has no store.
pub fn is_main_a_store(db: &Connection) -> VfsResult<bool> {
    // SAFETY: the connection is open.
    Ok(unsafe { schema_of(db.handle()) }? == "main")
}

/// Returns true if the running statement is interrupted. Before SQLite 3.41, that shows only in the
/// parser, which then rejects even an empty statement.
pub fn is_interrupted(db: &Connection) -> bool {
    let mut statement = null_mut();
    // SAFETY: the connection is open. Empty SQL creates no statement to finalize.
    unsafe {
        vfs::is_interrupted(db.handle())
            || ffi::sqlite3_prepare_v2(db.handle(), c" ".as_ptr(), -1, &mut statement, null_mut())
                == ffi::SQLITE_INTERRUPT
    }
}

/// Fails unless the connection's `main` is a store, and has no open transaction.
pub fn check_own_transaction(db: &Connection, function: &str) -> VfsResult<()> {
    if !is_main_a_store(db)? {
        return Err(VfsError::input(format!(
            "{function} works on the connection's main database; open the branch itself"
        )));
    }
    if !db.is_autocommit() || with_database_of(db, |database| Ok(database.has_write_transaction()))? {
        return Err(VfsError::input(format!(
            "{function} is a transaction of its own, and cannot run inside another one"
        )));
    }
    Ok(())
}

/// Takes the write lock of the connection's branch, within the connection's busy timeout.
pub fn lock_branch(db: &Connection, should_continue: &dyn Fn() -> bool) -> VfsResult<BranchWriter> {
    let timeout =
        Duration::from_millis(db.pragma_query_value(None, "busy_timeout", |row| row.get::<_, u32>(0))?.into());
    let (store, branch) = with_database_of(db, |database| Ok((database.store().clone(), database.branch())))?;
    Ok(BranchWriter::lock(&PROCESS, &store, branch, timeout, &|| !should_continue())?)
}
