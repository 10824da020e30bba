//! Detects that `LOCK` or `HEAD` was deleted or replaced while a process has the store open.
//!
//! Processes coordinate through these two files, so all of them must have the same two open. Each
//! process therefore claims the inodes of its files, by shared locks on the directory `log`, which
//! cannot be deleted without the log. A process that finds a claim on another inode is refused.
//! See docs/design/log.md#locks.

use std::ops::Range;
use std::path::{Path, PathBuf};

use maniac_disk::{Disk, Locks};

use crate::error::LogError;

/// The number of lock bytes for each file. The byte of a claim is the inode modulo this number.
const REGION: u64 = 1 << 61;

/// A file whose inode is claimed.
#[derive(Clone, Copy)]
pub(crate) enum SharedFile {
    Lock,
    Head,
}

impl SharedFile {
    /// Returns the lock bytes on which inodes of this file are claimed.
    fn region(self) -> Range<u64> {
        self as u64 * REGION..(self as u64 + 1) * REGION
    }

    fn byte(self, inode: u64) -> u64 {
        self.region().start + inode % REGION
    }
}

/// The claims of one open log. They end when it is dropped, or with the process.
///
/// An *inode claim* is a shared lock by which an open log announces the inode of its `LOCK` or
/// `HEAD`, so that a replaced file is detected.
pub(crate) struct InodeClaims {
    locks: Box<dyn Locks>,
    directory: PathBuf,
}

impl InodeClaims {
    /// `directory` is the log directory of the store.
    pub(crate) fn open(disk: &dyn Disk, directory: &Path) -> Result<InodeClaims, LogError> {
        let locks = disk
            .shared_locks(directory)
            .map_err(LogError::io(directory, "open"))?;
        Ok(InodeClaims {
            locks,
            directory: directory.to_owned(),
        })
    }

    /// Claims an inode. Of two processes that claim different inodes at once, at least one fails.
    pub(crate) fn claim(&self, file: SharedFile, inode: u64) -> Result<(), LogError> {
        self.locks
            .share(file.byte(inode))
            .map_err(LogError::io(&self.directory, "share a lock"))?;
        let outcome = self.check(file, inode);
        if outcome.is_err() {
            self.release(file, inode);
        }
        outcome
    }

    /// Withdraws a claim.
    pub(crate) fn release(&self, file: SharedFile, inode: u64) {
        self.locks.unlock(file.byte(inode));
    }

    /// Fails if another open log has claimed a different inode.
    pub(crate) fn check(&self, file: SharedFile, inode: u64) -> Result<(), LogError> {
        let region = file.region();
        let byte = file.byte(inode);
        // Test the whole region except this inode's own byte.
        if self.is_held(region.start..byte)? || self.is_held(byte + 1..region.end)? {
            Err(self.replaced(file))
        } else {
            Ok(())
        }
    }

    /// Returns true if another open log has claimed the file, under any inode.
    pub(crate) fn is_in_use(&self, file: SharedFile) -> Result<bool, LogError> {
        self.is_held(file.region())
    }

    /// Returns the error that reports the file as deleted or replaced.
    pub(crate) fn replaced(&self, file: SharedFile) -> LogError {
        let name = match file {
            SharedFile::Lock => "LOCK",
            SharedFile::Head => "HEAD",
        };
        LogError::SharedFileReplaced {
            path: self.directory.with_file_name(name),
        }
    }

    fn is_held(&self, bytes: Range<u64>) -> Result<bool, LogError> {
        self.locks
            .is_held_elsewhere(bytes)
            .map_err(LogError::io(&self.directory, "query a lock"))
    }
}
