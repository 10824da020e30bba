//! Opens the extension's own connections to a store that this process has open already.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::BranchId;
use maniac_store::{Snapshot, Store};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use crate::errors::VfsResult;
use crate::vfs::{INTERNAL, encode_uri_part};

const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a read-only connection to a snapshot.
pub fn to_snapshot(snapshot: &Snapshot) -> VfsResult<Connection> {
    open(snapshot.store(), snapshot.branch(), &format!("at={}", snapshot.version()))
}

/// Opens a branch for writing, even if it is read-only for users.
pub fn to_branch(store: &Arc<Store>, branch: BranchId) -> VfsResult<Connection> {
    let db = open(store, branch, &format!("{INTERNAL}=1"))?;
    db.busy_timeout(BUSY_TIMEOUT)?;
    disable_actions(&db)?;
    Ok(db)
}

/// Opens an empty database in memory.
pub fn in_memory() -> VfsResult<Connection> {
    let db = Connection::open_in_memory()?;
    db.pragma_update(None, "temp_store", "memory")?;
    disable_actions(&db)?;
    Ok(db)
}

/// Turns off triggers and foreign keys, and allows writes to shadow tables.
fn disable_actions(db: &Connection) -> rusqlite::Result<()> {
    use DbConfig::{SQLITE_DBCONFIG_DEFENSIVE, SQLITE_DBCONFIG_ENABLE_FKEY, SQLITE_DBCONFIG_ENABLE_TRIGGER};
    let options = [SQLITE_DBCONFIG_ENABLE_TRIGGER, SQLITE_DBCONFIG_ENABLE_FKEY, SQLITE_DBCONFIG_DEFENSIVE];
    options.into_iter().try_for_each(|option| db.set_db_config(option, false).map(drop))
}

fn open(store: &Arc<Store>, branch: BranchId, parameter: &str) -> VfsResult<Connection> {
    let path = encode_uri_part(&store.path().to_string_lossy());
    let branch = encode_uri_part(&store.refs().branch_by_id(branch)?.name);
    let flags = OpenFlags::default().difference(OpenFlags::SQLITE_OPEN_CREATE) | OpenFlags::SQLITE_OPEN_PRIVATE_CACHE;
    Ok(Connection::open_with_flags(format!("file:{path}?vfs=maniac&keyfile=&branch={branch}&{parameter}"), flags)?)
}
