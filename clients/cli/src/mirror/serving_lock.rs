//! Lets `maniac query` notice that a service's mirror is down.
//!
//! The command's own cache has none of a served mirror's mappings, so it must not answer in that
//! mirror's place. While the mirror's process or its service is stopped, no socket shows that there
//! is one. The service therefore holds a [`ServingLock`], whose file stays when it ends.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use super::files::{create_service_directory, database_name, service_directories};

/// A shared lock on a file. It says that this user's service mirrors a branch of a store.
pub(crate) struct ServingLock {
    _lock: File,
}

/// What the lock of a branch says about its service.
pub(crate) enum Serving {
    /// No service of this user has mirrored the branch.
    Never,
    /// A service runs. For a moment, another command that makes the same check looks alike.
    Now,
    /// A service has ended, and has left this file.
    Earlier(PathBuf),
}

impl ServingLock {
    pub(crate) fn take(store: &Path, branch: &str) -> io::Result<ServingLock> {
        let lock = File::create(lock_path(&create_service_directory(store)?, branch))?;
        lock.lock_shared()?;
        Ok(ServingLock { _lock: lock })
    }

    pub(crate) fn find(store: &Path, branch: &str) -> Serving {
        for directory in service_directories(store) {
            let path = lock_path(&directory, branch);
            match File::open(&path).map(|lock| lock.try_lock()) {
                Ok(Err(TryLockError::WouldBlock)) => return Serving::Now,
                Ok(_) => return Serving::Earlier(path),
                Err(_) => {}
            }
        }
        Serving::Never
    }
}

fn lock_path(directory: &Path, branch: &str) -> PathBuf {
    directory
        .join(database_name("serving", branch))
        .with_extension("lock")
}
