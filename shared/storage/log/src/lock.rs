//! The store's `LOCK` file.
//!
//! The locks are advisory byte-range locks, which the kernel releases when their handle is closed
//! or their process ends.

use std::path::{Path, PathBuf};

use maniac_disk::{Disk, Locks};

use crate::error::LogError;
use crate::inode_claims::{InodeClaims, SharedFile};
use crate::segment::log_dir;

/// The locks of a store, each of which is one byte of the `LOCK` file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockName {
    /// Held while creating the log or rebuilding `HEAD`.
    Recover,
    /// Held by the open log with this number, to show that it is alive. See `append_lock`.
    Alive(u32),
    /// Held by the process that is syncing the log.
    Sync,
    /// Held by a process that syncs the log while the holder of `Sync` makes no progress.
    SpareSync,
    /// Shared by all processes that have the store open for writing.
    Open,
    /// Held while reading or changing `KEY` or the key slots.
    Keys,
    /// Held by the process whose public key is in this slot. See `key`.
    KeySlot(u64),
    /// Held while a segment is being compressed.
    Compress,
    /// Held while segments are purged, and while a compressed segment replaces its original.
    Purge,
    /// A byte whose meaning a higher layer defines.
    Other(u64),
}

impl LockName {
    /// Returns the lock's offset in the file. The gaps are used by the store through `Other`.
    fn byte(self) -> u64 {
        match self {
            LockName::Recover => 1,
            LockName::Alive(n) => (1 << 42) + u64::from(n),
            LockName::Sync => 2,
            LockName::Open => 3,
            LockName::Keys => 5,
            LockName::Compress => 10,
            LockName::Purge => 11,
            LockName::SpareSync => 16,
            LockName::KeySlot(n) => (1 << 41) + n,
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
    /// Opens the file, or creates it.
    ///
    /// # Errors
    /// `SharedFileReplaced` if another process still uses a deleted one; otherwise `Io`.
    pub fn open(disk: &dyn Disk, store: &Path) -> Result<LockFile, LogError> {
        LockFile::open_with(disk, store, |path| disk.locks(path))
    }

    /// Opens the file for [`LockFile::is_held_elsewhere`], which needs no permission to write.
    ///
    /// # Errors
    /// As for [`LockFile::open`].
    pub fn open_to_query(disk: &dyn Disk, store: &Path) -> Result<LockFile, LogError> {
        LockFile::open_with(disk, store, |path| {
            // Without permission to write, open the file in the mode that allows only shared locks.
            disk.locks(path).or_else(|_| disk.shared_locks(path))
        })
    }

    /// Opens `LOCK`, and fails if another process still uses an earlier file of that name. Such a
    /// process has *claimed* the earlier inode by a lock on the log's directory.
    fn open_with(
        disk: &dyn Disk,
        store: &Path,
        open: impl FnOnce(&Path) -> std::io::Result<Box<dyn Locks>>,
    ) -> Result<LockFile, LogError> {
        let path = store.join("LOCK");
        let locks = open(&path).map_err(LogError::io(&path, "open the lock file"))?;
        let file = LockFile { locks, path };
        match InodeClaims::open(disk, &log_dir(store)) {
            // The store is being created, so there are no claims to check yet.
            Err(error) if error.is_missing_file() => (),
            claims => claims?.check(SharedFile::Lock, file.inode()?)?,
        }
        Ok(file)
    }

    pub(crate) fn inode(&self) -> Result<u64, LogError> {
        self.locks.inode().map_err(LogError::io(&self.path, "stat"))
    }

    /// Takes an exclusive lock. Returns false if another handle holds it.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn try_lock(&self, name: LockName) -> Result<bool, LogError> {
        self.locks
            .try_lock(name.byte())
            .map_err(LogError::io(&self.path, "take a lock"))
    }

    /// Takes a shared lock, unless another handle holds it exclusively.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn share(&self, name: LockName) -> Result<(), LogError> {
        self.locks
            .share(name.byte())
            .map_err(LogError::io(&self.path, "share a lock"))
    }

    /// Returns true if another handle, in any process, holds the lock.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn is_held_elsewhere(&self, name: LockName) -> Result<bool, LogError> {
        self.locks
            .is_held_elsewhere(name.byte()..name.byte() + 1)
            .map_err(LogError::io(&self.path, "query a lock"))
    }

    /// Waits for an exclusive lock.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn lock(&self, name: LockName) -> Result<(), LogError> {
        self.locks
            .lock(name.byte())
            .map_err(LogError::io(&self.path, "wait for a lock"))
    }

    /// Releases a lock.
    pub fn unlock(&self, name: LockName) {
        self.locks.unlock(name.byte());
    }
}
