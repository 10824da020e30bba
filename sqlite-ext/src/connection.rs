//! Finds the store that a connection has open, and presents it to merges, migrations and routing.

#![allow(unsafe_code)]

use std::ffi::CString;
use std::ptr::null_mut;
use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_connection::Process;
use maniac_router::Router;
use maniac_sql::ident;
use maniac_sqlite_host::{Branch, Connection, HostError, Vfs};
use maniac_store::Snapshot;
use rusqlite::ffi;

use crate::errors::{VfsError, VfsResult};
use crate::last_error::{id_of, with_vfs_message};
use crate::session::Session;
use crate::vfs::{self, PROCESS, session_of, temporary_branch_of};

/// Runs `call` with the connection's store: `main` if that is a store, or else the first attached
/// one. `call` must run no statement on the connection.
pub(crate) fn with_session<T>(
    db: &Connection,
    call: impl FnOnce(&mut Session) -> VfsResult<T>,
) -> VfsResult<T> {
    // SAFETY: a `Connection` is not shared between threads, and no statement runs inside `call`, so
    // there is no other reference to the session.
    let session = unsafe { session_of(file_of(db, &schema_of(db)?)) }.ok_or_else(no_store)?;
    // This fails in a forked child of the process that opened the store.
    session.database.store().check_process()?;
    // An empty store is replaced when it joins a cluster.
    session.database.switch_to_replacement()?;
    // A function must see the commits that were acknowledged before their quorum.
    session.database.store().cluster_node().wait_for_pending()?;
    call(session)
}

/// Returns the schema name of the database that [`with_session`] uses.
pub(crate) fn schema_of(db: &Connection) -> VfsResult<String> {
    // SAFETY: the file is null or open, and the reference ends at once.
    let is_store = |name: &str| unsafe { session_of(file_of(db, name)) }.is_some();
    if is_store("main") {
        return Ok("main".into());
    }
    check_not_temporary(db)?;
    schemas(db)?
        .into_iter()
        .find(|name| is_store(name))
        .ok_or_else(no_store)
}

fn schemas(db: &Connection) -> VfsResult<Vec<String>> {
    let mut query = db.prepare("SELECT name FROM main.pragma_database_list")?;
    let names = query.query_map((), |row| row.get(0))?;
    Ok(names.collect::<Result<_, _>>()?)
}

/// Fails if the connection has attached a temporary branch that it is about to end. SQLite locks
/// all attached databases for `BEGIN IMMEDIATE`, which would fail from then on.
pub(crate) fn check_not_attached(db: &Connection, temporary: &str) -> VfsResult<()> {
    for schema in schemas(db)? {
        // SAFETY: the file is null or open, and a `Connection` is not shared between threads.
        let attached = unsafe { temporary_branch_of(file_of(db, &schema)) };
        if attached.as_deref() == Some(temporary) {
            return Err(VfsError::input(format!(
                "this connection has attached the temporary branch, which would end: first run DETACH {}",
                ident(&schema)
            )));
        }
    }
    Ok(())
}

/// Returns the name of the temporary branch that is the connection's `main`, if it is one.
pub(crate) fn temporary_name(db: &Connection) -> Option<String> {
    // SAFETY: the file is null or open, and a `Connection` is not shared between threads.
    unsafe { temporary_branch_of(file_of(db, "main")) }
}

/// Fails if the connection's `main` is a temporary branch.
pub(crate) fn check_not_temporary(db: &Connection) -> VfsResult<()> {
    match temporary_name(db) {
        None => Ok(()),
        Some(name) => Err(VfsError::input(format!(
            "this connection is on a temporary branch, which has no history and cannot change its store. Use a connection \
             to an ordinary branch, on which maniac_branch_keep('{name}', name) keeps this one"
        ))),
    }
}

fn no_store() -> VfsError {
    VfsError::input("this connection has no store open; open one with file:NAME.maniac?vfs=maniac")
}

/// Returns the file of a database, or null if there is none.
fn file_of(db: &Connection, schema: &str) -> *mut ffi::sqlite3_file {
    let mut file: *mut ffi::sqlite3_file = null_mut();
    let Ok(schema) = CString::new(schema) else {
        return file;
    };
    // SAFETY: the connection is open. This control writes one pointer if it succeeds.
    unsafe {
        ffi::sqlite3_file_control(
            db.handle(),
            schema.as_ptr(),
            ffi::SQLITE_FCNTL_FILE_POINTER,
            (&raw mut file).cast(),
        )
    };
    file
}

/// Returns the branch that a function works on. Fails unless the connection's `main` is a store,
/// and has no open transaction.
pub(crate) fn branch_of(db: &Connection, function: &str) -> VfsResult<Branch> {
    let refuse = |reason| Err(VfsError::input(format!("{function} {reason}")));
    if schema_of(db)? != "main" {
        return refuse("works on the connection's main database; open the branch itself");
    }
    with_session(db, |Session { database, .. }| {
        if !db.is_autocommit() || database.has_write_transaction() {
            return refuse("is a transaction of its own, and cannot run inside another one");
        }
        Ok(Branch {
            vfs: &StoreVfs,
            store: database.store().clone(),
            id: database.branch(),
        })
    })
}

/// Describes the connection's current state to the router.
pub(crate) fn router_of(db: &Connection) -> VfsResult<Router<'_>> {
    let is_attached = schema_of(db)? != "main";
    with_session(db, |session| {
        let is_writing = session.database.has_write_transaction();
        let is_at_fixed_version = session.database.is_at_fixed_version;
        Ok(Router {
            db,
            vfs: &StoreVfs,
            state: session.router()?,
            is_attached,
            is_writing,
            is_at_fixed_version,
        })
    })
}

/// The `maniac` VFS, as the crates below the shell see it.
pub(crate) struct StoreVfs;

impl Vfs for StoreVfs {
    fn process(&self) -> &Arc<Process> {
        &PROCESS
    }

    fn snapshot(&self, db: &Connection) -> Result<Snapshot, HostError> {
        Ok(with_session(db, |session| session.database.snapshot())?)
    }

    fn set_merged(
        &self,
        db: &Connection,
        merged: Option<(BranchId, Version)>,
    ) -> Result<(), HostError> {
        Ok(with_session(db, |session| {
            session.database.connection.set_merged(merged);
            Ok(())
        })?)
    }

    fn set_restored(&self, db: &Connection, restored: Option<Version>) -> Result<(), HostError> {
        Ok(with_session(db, |session| {
            session.database.connection.set_restored(restored);
            Ok(())
        })?)
    }

    fn execute(&self, db: &Connection, sql: &'static str) -> Result<(), HostError> {
        Ok(with_vfs_message(id_of(db), || db.execute_batch(sql))?)
    }

    /// Before SQLite 3.41, an interrupt shows only in the parser, which then rejects even an empty
    /// statement. So this also prepares an empty statement, and checks how that fails.
    fn is_interrupted(&self, db: &Connection) -> bool {
        let mut statement = null_mut();
        // SAFETY: the connection is open. Empty SQL creates no statement to finalize.
        unsafe {
            vfs::is_interrupted(db.handle())
                || ffi::sqlite3_prepare_v2(
                    db.handle(),
                    c" ".as_ptr(),
                    // -1 means that the text ends at its NUL.
                    -1,
                    &mut statement,
                    null_mut(),
                ) == ffi::SQLITE_INTERRUPT
        }
    }
}
