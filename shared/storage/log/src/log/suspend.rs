//! Keeps the files of an unused log open, so that it can be resumed cheaply.
//!
//! To other processes, a suspended log looks closed: it is synced, and has no
//! [claims](crate::inode_claims::InodeClaims). Its files may therefore be deleted, replaced or
//! overwritten, and nothing reads their mappings until `resume` has validated them.

use std::sync::Arc;

use maniac_base::Version;
use maniac_crypto::GivenKey;
use maniac_disk::{HEAD_BYTES, Stat};

use crate::error::LogError;
use crate::inode_claims::SharedFile;
use crate::key;
use crate::lock::LockName;
use crate::log::Log;
use crate::recover::has_entry_after;
use crate::segment::log_dir;

/// A writable log that no thread uses.
pub struct SuspendedLog {
    log: Arc<Log>,
    /// The directory of the segments. Its time changes when one is added, replaced or removed.
    directory: Stat,
    /// The inodes of `LOCK` and `HEAD`.
    inodes: [(SharedFile, u64); 2],
    boot: [u64; 2],
    written: Version,
}

impl SuspendedLog {
    /// Syncs the log and withdraws its claims. Returns `None` if its files are no longer in place.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails.
    pub fn new(log: &Arc<Log>) -> Result<Option<SuspendedLog>, LogError> {
        let lock_inode = log.appender.with_lock_file(|lock| lock.inode())?;
        log.syncer.flush();
        let directory = stat(log, &log_dir(log.path()))?;
        let inodes = [
            (SharedFile::Lock, lock_inode),
            (SharedFile::Head, log.head.inode()),
        ];
        // The path now leads to another directory than the one that is open.
        if log
            .directory
            .stat()
            .is_ok_and(|open| open.identity != directory.identity)
        {
            return Ok(None);
        }
        let boot = log.head.boot();
        let written = log.head.written();
        log.syncer.set_suspended(true);
        for (file, inode) in inodes {
            log.claims.release(file, inode);
        }
        log.appender.with_lock_file(|lock| {
            lock.unlock(LockName::Open);
            Ok(Some(SuspendedLog {
                log: log.clone(),
                directory,
                inodes,
                boot,
                written,
            }))
        })
    }

    /// Makes the log usable again. Returns false if it must be dropped and opened from the start,
    /// because it may no longer match its files.
    ///
    /// # Errors
    /// Fails like [`Log::open`]. The log must then be dropped.
    pub fn resume(self, key: Option<&GivenKey>) -> Result<bool, LogError> {
        let log = &self.log;
        log.appender
            .with_lock_file(|lock| lock.share(LockName::Open))?;
        // Fail if the caller's key does not suit the store.
        key::open(&**log.disk(), log.path(), key)?;
        // Claim the files before checking them, so that no other opener replaces them in between.
        for (file, inode) in self.inodes {
            log.claims.claim(file, inode)?;
        }

        let [(_, lock_inode), (_, head_inode)] = self.inodes;
        let lock = stat(log, &log.path().join("LOCK"))?;
        let head = stat(log, &log.path().join("HEAD"))?;
        // The segments, `LOCK` and `HEAD` must be the same files as before. `HEAD` must also have
        // its full length, still describe this store, and not have gone back. A store that has
        // joined a cluster is opened from the start.
        let is_valid = stat(log, &log_dir(log.path()))? == self.directory
            && lock.identity.1 == lock_inode
            && head.identity.1 == head_inode
            && head.length == HEAD_BYTES as u64
            && log.head.belongs_to(log.id(), head_inode)
            && log.head.boot() == self.boot
            && !log.head.is_replica()
            && log.head.written() >= self.written
            && !self.is_head_stale()?;
        log.syncer.set_suspended(!is_valid);
        Ok(is_valid)
    }

    /// Returns true if `HEAD` was overwritten by an older state of itself. While another process
    /// has the log open, an entry after the recorded end is only a concurrent append.
    fn is_head_stale(&self) -> Result<bool, LogError> {
        let log = &self.log;
        let segment = log.syncer.active_segment()?;
        let continues = has_entry_after(&**log.disk(), log.path(), &segment, log.head.end())?;
        Ok(continues && !log.claims.is_in_use(SharedFile::Head)?)
    }
}

fn stat(log: &Log, path: &std::path::Path) -> Result<Stat, LogError> {
    log.disk().stat(path).map_err(LogError::io(path, "stat"))
}
