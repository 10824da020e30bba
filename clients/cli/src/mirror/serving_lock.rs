//! Lets `maniac query` notice that a service's mirror is down.
//!
//! The command's own cache has none of a served mirror's mappings, so it must not answer in that
//! mirror's place. While the mirror's process restarts, no socket shows that there is one. The
//! service therefore holds a [`ServingLock`].

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use super::files::{create_private, database_name, directory_of};

/// A shared lock on a file beside a local store. It says that this user's service mirrors a branch
/// of that store, until it is dropped.
pub(crate) struct ServingLock {
    _lock: File,
}

impl ServingLock {
    pub(crate) fn take(store: &Path, branch: &str) -> io::Result<ServingLock> {
        let directory = directory_of(store)?;
        create_private(&directory)?;
        let lock = File::create(lock_path(&directory, branch))?;
        lock.lock_shared()?;
        Ok(ServingLock { _lock: lock })
    }

    /// Returns true if a service holds a claim. It can also be true for a moment because another
    /// command makes the same check, so ask again before you rely on it.
    pub(crate) fn exists(store: &Path, branch: &str) -> bool {
        let Ok(directory) = directory_of(store) else {
            return false;
        };
        let Ok(lock) = File::open(lock_path(&directory, branch)) else {
            return false;
        };
        matches!(lock.try_lock(), Err(TryLockError::WouldBlock))
    }
}

fn lock_path(directory: &Path, branch: &str) -> PathBuf {
    directory
        .join(database_name("serving", branch))
        .with_extension("lock")
}
