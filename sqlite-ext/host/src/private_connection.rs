//! Opens the extension's own connections to a store that this process has open already.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::BranchId;
use maniac_store::{Snapshot, Store};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rusqlite::OpenFlags;
use rusqlite::config::DbConfig;

use crate::connection::Connection;
use crate::draft::DraftFile;
use crate::error::Result;

/// The URI parameter with which the extension itself writes to a branch with a reserved name.
pub const INTERNAL: &str = "_maniac_internal";
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a connection for reading a snapshot, even if its version has been pruned since.
///
/// # Errors
/// Fails if SQLite cannot open a connection.
pub fn to_snapshot(snapshot: &Snapshot) -> Result<Connection> {
    if !snapshot.is_draft() {
        let at = format!("at={}", snapshot.version());
        if let Ok(db) = open(snapshot.store(), snapshot.branch(), &at) {
            return Ok(db);
        }
    }
    // No URI names a draft, a merge base on a dropped branch, or a pruned version. Such a snapshot
    // is opened as a draft.
    let (db, _) = DraftFile::open(snapshot)?;
    Ok(db)
}

/// Opens a branch for writing, even if it is read-only for users.
///
/// # Errors
/// Fails if the branch was dropped.
pub fn to_branch(store: &Arc<Store>, branch: BranchId) -> Result<Connection> {
    let db = open(store, branch, &format!("{INTERNAL}=1"))?;
    db.busy_timeout(BUSY_TIMEOUT)?;
    disable_actions(&db)?;
    Ok(db)
}

/// Opens an empty database in memory, which takes the current time from the extension's VFS.
///
/// # Errors
/// Fails if SQLite is out of memory.
pub fn in_memory() -> Result<Connection> {
    let db =
        rusqlite::Connection::open_in_memory_with_flags_and_vfs(OpenFlags::default(), "maniac")?;
    let db = Connection::from(db);
    db.pragma_update(None, "temp_store", "memory")?;
    disable_actions(&db)?;
    Ok(db)
}

/// Turns off triggers and foreign keys, and allows writes to shadow tables.
fn disable_actions(db: &Connection) -> rusqlite::Result<()> {
    use DbConfig::{
        SQLITE_DBCONFIG_DEFENSIVE, SQLITE_DBCONFIG_ENABLE_FKEY, SQLITE_DBCONFIG_ENABLE_TRIGGER,
    };
    let options = [
        SQLITE_DBCONFIG_ENABLE_TRIGGER,
        SQLITE_DBCONFIG_ENABLE_FKEY,
        SQLITE_DBCONFIG_DEFENSIVE,
    ];
    for option in options {
        db.set_db_config(option, false)?;
    }
    Ok(())
}

/// Opens an existing branch with one more URI parameter.
fn open(store: &Arc<Store>, branch: BranchId, parameter: &str) -> Result<Connection> {
    // A shared cache would mix the pages of different branches.
    let flags = OpenFlags::default().difference(OpenFlags::SQLITE_OPEN_CREATE)
        | OpenFlags::SQLITE_OPEN_PRIVATE_CACHE;
    let uri = format!("{}&{parameter}", branch_uri(store, branch)?);
    Ok(rusqlite::Connection::open_with_flags(uri, flags)?.into())
}

/// Returns the URI of a branch. `keyfile` is empty because the store is already unlocked, and the
/// process's key may belong to another store.
///
/// # Errors
/// Fails if the branch was dropped.
pub fn branch_uri(store: &Arc<Store>, branch: BranchId) -> Result<String> {
    let path = encode_uri_part(&store.path().to_string_lossy());
    let branch = encode_uri_part(&store.refs().branch_by_id(branch)?.name);
    Ok(format!("file:{path}?vfs=maniac&keyfile=&branch={branch}"))
}

/// Percent-encodes a path or parameter value for a URI.
pub fn encode_uri_part(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'/')
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}
