//! The store's `LOCK` file.

use std::path::{Path, PathBuf};

use maniac_disk::{Disk, Locks};

use crate::claims::{Claims, SharedFile};
use crate::error::LogError;
use crate::segment::log_dir;

/// What a byte of the `LOCK` file stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockName {
    /// Making the log, or a new `HEAD`.
    Recover,
    /// Having the log open under this number. See `append_lock`.
    Alive(u32),
    /// Being in fsync for all processes.
    Sync,
    /// Having the store open for writing. Shared.
    Open,
    /// Reading or changing the keys of an encrypted store, and who is told of new ones.
    Keys,
    /// Being told of new keys, at this place. See `key`.
    Place(u64),
    /// What the store uses it for.
    Other(u64),
}

impl LockName {
    fn byte(self) -> u64 {
        match self {
            LockName::Recover => 1,
            LockName::Alive(n) => (1 << 42) + u64::from(n),
            LockName::Sync => 2,
            LockName::Open => 3,
            LockName::Keys => 5,
            LockName::Place(n) => (1 << 41) + n,
            LockName::Other(byte) => byte,
        }
    }
}

/// An open handle of the `LOCK` file.
pub struct LockFile {
    locks: Box<dyn Locks>,
    path: PathBuf,
}

impl LockFile {
    /// Opens the file, or creates it. Fails if another process still uses a deleted one.
    pub fn open(disk: &dyn Disk, store: &Path) -> Result<LockFile, LogError> {
        let path = store.join("LOCK");
        let locks = disk.locks(&path).map_err(LogError::io(&path, "open the lock file"))?;
        let file = LockFile { locks, path };
        match Claims::open(disk, &log_dir(store)) {
            // The store is being created.
            Err(error) if error.is_missing_file() => (),
            claims => claims?.check(SharedFile::Lock, file.inode()?)?,
        }
        Ok(file)
    }

    pub(crate) fn inode(&self) -> Result<u64, LogError> {
        self.locks.inode().map_err(LogError::io(&self.path, "look at"))
    }

    /// Takes the lock if nobody has it.
    pub fn try_lock(&self, name: LockName) -> Result<bool, LogError> {
        self.locks.try_lock(name.byte()).map_err(LogError::io(&self.path, "take a lock"))
    }

    /// Takes a lock that several may have at a time.
    pub fn share(&self, name: LockName) -> Result<(), LogError> {
        self.locks.share(name.byte()).map_err(LogError::io(&self.path, "share a lock"))
    }

    /// Whether another handle holds the lock, in this process or in any other.
    pub fn is_held_elsewhere(&self, name: LockName) -> Result<bool, LogError> {
        self.locks.is_held_elsewhere(name.byte()..name.byte() + 1).map_err(LogError::io(&self.path, "look at a lock"))
    }

    /// Waits for the lock.
    pub fn lock(&self, name: LockName) -> Result<(), LogError> {
        self.locks.lock(name.byte()).map_err(LogError::io(&self.path, "wait for a lock"))
    }

    pub fn unlock(&self, name: LockName) {
        self.locks.unlock(name.byte());
    }
}
