//! Compares the free space of a store's file system with its `min_free` setting.

use std::sync::atomic::{AtomicBool, Ordering};

use maniac_log::Log;

use crate::error::StoreError;
use crate::followed_file::FollowedFile;
use crate::size_limits::SizeLimits;

static IS_WAIVED: AtomicBool = AtomicBool::new(false);

/// Lets all stores of this process use the space that `min_free` reserves. This is for a process
/// that outlives the application for which the space was kept.
pub fn waive_min_free() {
    IS_WAIVED.store(true, Ordering::Relaxed);
}

/// One measurement, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct FreeSpace {
    pub free: u64,
    pub min_free: u64,
}

impl FreeSpace {
    pub(crate) fn measure(log: &Log, limits: SizeLimits) -> Result<FreeSpace, StoreError> {
        let space = log
            .disk()
            .space(log.path())
            .map_err(StoreError::io(log.path(), "measure the file system of"))?;
        // Some file systems report no capacity at all. Treat them as unlimited.
        let free = if space.total == 0 {
            u64::MAX
        } else {
            space.free
        };
        let min_free = if IS_WAIVED.load(Ordering::Relaxed) {
            0
        } else {
            limits.min_free_bytes_of(space)
        };
        Ok(FreeSpace { free, min_free })
    }

    /// Returns the bytes that must be freed so that `min_free` remains after writing `bytes`.
    pub(crate) fn shortfall(self, bytes: u64) -> u64 {
        self.min_free
            .saturating_add(bytes)
            .saturating_sub(self.free)
    }

    /// Returns the bytes that a task may write if it then removes older files. Such a task may
    /// borrow half of what is left of `min_free`, because a store could not shrink otherwise.
    pub(crate) fn borrowable(self) -> u64 {
        self.free - self.free.min(self.min_free) / 2
    }
}

/// Returns the bytes that a background task may write. There is a limit only for the store of a
/// followed file, whose application needs the same disk.
pub(crate) fn maintenance_budget(log: &Log, limits: SizeLimits) -> Result<u64, StoreError> {
    match FollowedFile::new(log).path()? {
        Some(_) => Ok(FreeSpace::measure(log, limits)?.borrowable()),
        None => Ok(u64::MAX),
    }
}
