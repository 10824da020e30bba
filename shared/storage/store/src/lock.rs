//! The store's byte-range locks in the `LOCK` file, in addition to those of the log.

use std::path::Path;
use std::time::Duration;

use maniac_base::BranchId;
use maniac_disk::Disk;
use maniac_log::{LockFile, LockName, Log, LogError};

use crate::error::StoreError;

/// The first number of each range of locks. A branch or a pack number is added to it.
const WRITER_LOCKS: u64 = 4096;
const PENDING_LOCKS: u64 = 1 << 40;
const BULK_WRITER_LOCKS: u64 = 1 << 43;

/// Returns the name of a branch's write lock.
pub(crate) fn writer(branch: BranchId) -> LockName {
    LockName::Other(WRITER_LOCKS + u64::from(branch.0))
}

/// Returns the name of the lock that writers share after releasing the write lock early, until
/// their commits are visible.
pub(crate) fn pending(branch: BranchId) -> LockName {
    LockName::Other(PENDING_LOCKS + u64::from(branch.0))
}

/// Returns the name of the lock that a bulk transaction holds on its pack numbers.
pub(crate) fn bulk_writer(first_pack: u32) -> LockName {
    LockName::Other(BULK_WRITER_LOCKS + u64::from(first_pack))
}

/// Held while checkpoints are written, pruned, re-encrypted, copied or checked.
pub(crate) const CHECKPOINT: LockName = LockName::Other(4);

/// An unlimited wait for the checkpoint lock becomes visible to other processes after this time.
const LONG_WAIT: Duration = Duration::from_secs(10);

/// A task that only one process at a time performs for a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Uploading the store to a bucket.
    Upload = 6,
    /// Running a cluster node, or updating a cluster's read replica.
    Node = 7,
    /// Downloading the missing files of a partly restored store.
    Fetch = 8,
    /// Updating a replica from its bucket.
    Follow = 9,
    /// Recording the transactions of a plain SQLite file.
    FollowFile = 12,
    /// Fetching from the origin, or pushing to it.
    Sync = 13,
    /// Starting, finishing or rolling back an online migration.
    Migrate = 14,
    /// Waiting for the checkpoint lock without a timeout, after ten seconds of it.
    AwaitCheckpoint = 15,
}

/// The exclusive right to perform a [`Task`]. Dropping it releases the lock.
pub struct TaskLock {
    file: LockFile,
    task: Task,
}

impl TaskLock {
    /// Takes the lock without waiting. Returns `None` if it is already held.
    ///
    /// # Errors
    /// Fails if the lock file cannot be opened or locked.
    pub fn take(disk: &dyn Disk, store: &Path, task: Task) -> Result<Option<TaskLock>, LogError> {
        let file = LockFile::open(disk, store)?;
        Ok(file
            .try_lock(LockName::Other(task as u64))?
            .then_some(TaskLock { file, task }))
    }

    /// Waits for the lock while `should_continue` returns true.
    ///
    /// # Errors
    /// `Interrupted`, or `Log` if the lock file cannot be opened or locked.
    pub fn wait(
        log: &Log,
        task: Task,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<TaskLock, StoreError> {
        loop {
            if let Some(lock) = TaskLock::take(&**log.disk(), log.path(), task)? {
                return Ok(lock);
            }
            if !should_continue() {
                return Err(StoreError::Interrupted {
                    what: "the wait for another connection",
                });
            }
            log.disk().sleep(Duration::from_millis(5));
        }
    }

    /// Returns true if any process holds the lock.
    ///
    /// # Errors
    /// Fails if the lock file cannot be opened or queried.
    pub fn is_taken(disk: &dyn Disk, store: &Path, task: Task) -> Result<bool, LogError> {
        LockFile::open_to_query(disk, store)?.is_held_elsewhere(LockName::Other(task as u64))
    }
}

impl Drop for TaskLock {
    fn drop(&mut self) {
        self.file.unlock(LockName::Other(self.task as u64));
    }
}

/// Holds the checkpoint lock until it is dropped.
pub(crate) struct CheckpointLock(LockFile);

impl CheckpointLock {
    /// Blocks until it has the lock.
    pub(crate) fn wait(log: &Log) -> Result<CheckpointLock, StoreError> {
        let file = LockFile::open(&**log.disk(), log.path())?;
        file.lock(CHECKPOINT)?;
        Ok(CheckpointLock(file))
    }

    /// Returns `None` if the lock is still busy after `timeout`.
    pub(crate) fn take(log: &Log, timeout: Duration) -> Result<Option<CheckpointLock>, StoreError> {
        let disk = log.disk();
        let file = LockFile::open(&**log.disk(), log.path())?;
        let start_ns = disk.monotonic_ns();
        let mut marker = None;
        while !file.try_lock(CHECKPOINT)? {
            let waited = Duration::from_nanos(disk.monotonic_ns() - start_ns);
            if waited >= timeout {
                return Ok(None);
            }
            // Hold a task lock during a long wait, so that other processes can report it.
            if timeout == Duration::MAX && waited >= LONG_WAIT && marker.is_none() {
                marker = TaskLock::take(&**disk, log.path(), Task::AwaitCheckpoint)?;
            }
            disk.sleep(Duration::from_millis(10));
        }
        Ok(Some(CheckpointLock(file)))
    }
}

impl Drop for CheckpointLock {
    fn drop(&mut self) {
        self.0.unlock(CHECKPOINT);
    }
}

/// Waits for the checkpoint lock and calls `run` while holding it.
pub(crate) fn with_checkpoint_lock<T>(
    log: &Log,
    run: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    // Refuse a forked child, which shares its parent's file locks.
    log.check_process()?;
    if !log.is_writable() {
        return Err(LogError::ReadOnly {
            path: log.path().to_owned(),
        }
        .into());
    }
    let _lock = CheckpointLock::wait(log)?;
    run()
}

/// Reloads the data keys, so that no file is encrypted with a retired one. Call this under the
/// checkpoint lock, before writing packs or manifests.
pub(crate) fn reload_keys(log: &Log) -> Result<(), StoreError> {
    if let Some(keys) = log.keys() {
        keys.reload()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use maniac_disk::os::Os;

    use super::*;

    #[test]
    fn task_locks_are_exclusive_and_independent() {
        let dir = tempfile::tempdir().unwrap();
        let take = |task| TaskLock::take(&Os, dir.path(), task).unwrap();
        let tasks = [Task::Upload, Task::Node, Task::Fetch, Task::Follow];
        let locks = tasks.map(take);
        assert!(locks.iter().all(Option::is_some));
        assert!(tasks.map(take).iter().all(Option::is_none));
        drop(locks);
        assert!(tasks.map(take).iter().all(Option::is_some));
    }
}
