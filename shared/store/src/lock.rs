//! What the bytes of the `LOCK` file stand for that the log doesn't use.

use std::path::Path;

use maniac_base::BranchId;
use maniac_disk::Disk;
use maniac_log::{LockFile, LockName, LogError};

/// Writing a transaction on a branch.
pub(crate) fn writer(branch: BranchId) -> LockName {
    LockName::Other(4096 + u64::from(branch.0))
}

/// Having appended to a branch and let go of it, and not yet made that visible. Shared.
pub(crate) fn pending(branch: BranchId) -> LockName {
    LockName::Other((1 << 40) + u64::from(branch.0))
}

/// Making a checkpoint.
pub(crate) const CHECKPOINT: LockName = LockName::Other(4);

/// What one process at a time does for all that have a store open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Copying the store to a bucket.
    Upload = 6,
    /// Running the node of a cluster, which the other nodes talk to, or bringing what is new into a copy of its store.
    Node = 7,
    /// Fetching what is in a bucket only.
    Fetch = 8,
    /// Taking in what is new in a bucket that the store is a copy of.
    Follow = 9,
}

/// Whoever does a task has it.
pub struct TaskLock {
    file: LockFile,
    task: Task,
}

impl TaskLock {
    /// Nothing if somebody else has it.
    pub fn take(disk: &dyn Disk, store: &Path, task: Task) -> Result<Option<TaskLock>, LogError> {
        let file = LockFile::open(disk, store)?;
        Ok(file.try_lock(LockName::Other(task as u64))?.then_some(TaskLock { file, task }))
    }

    pub fn is_taken(disk: &dyn Disk, store: &Path, task: Task) -> Result<bool, LogError> {
        LockFile::open(disk, store)?.is_held_elsewhere(LockName::Other(task as u64))
    }
}

impl Drop for TaskLock {
    fn drop(&mut self) {
        self.file.unlock(LockName::Other(self.task as u64));
    }
}

#[cfg(test)]
mod tests {
    use maniac_disk::os::Os;

    use super::*;

    #[test]
    fn each_task_is_done_once_beside_the_others() {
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
