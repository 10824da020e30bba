//! Admits the mirrors of only one process to a lake whose catalog is in SQLite. A transaction on
//! such a catalog fails if another process commits while it is open.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use maniac_disk::os::try_lock_whole_file;
use maniac_model::error::{Error, Result};
use parking_lot::Mutex;

use crate::Connection;

/// The locked files of this process, which its mirrors share.
static LOCKS: Mutex<BTreeMap<PathBuf, Weak<File>>> = Mutex::new(BTreeMap::new());

/// Locks a file beside the catalog until the result is dropped. Returns `None` for a catalog that
/// is not a SQLite file.
pub(crate) fn acquire(
    Connection {
        session, target, ..
    }: &Connection,
) -> Result<Option<Arc<File>>> {
    if !target.is_in_sqlite() {
        return Ok(None);
    }
    let catalog = target.file(session)?.unwrap_or_default();
    // A catalog whose path names no file, such as one in memory, has no place for a lock.
    let Ok(mut path) = std::fs::canonicalize(catalog.trim_start_matches("sqlite:")) else {
        return Ok(None);
    };
    path.as_mut_os_string().push("-maniac.lock");

    let mut locks = LOCKS.lock();
    if let Some(file) = locks.get(&path).and_then(Weak::upgrade) {
        return Ok(Some(file));
    }

    let file = try_lock_whole_file(&path)
        .map_err(|error| Error::input(format!("{}: {error}", path.display())))?;
    let Some(file) = file.map(Arc::new) else {
        let message = format!(
            "another process applies changes to {}, and a catalog in SQLite supports only one: attach this mirror \
             in that process, or keep the lake's catalog in PostgreSQL",
            target.catalog
        );
        return Err(Error::input(message));
    };
    locks.insert(path, Arc::downgrade(&file));
    Ok(Some(file))
}
