//! Reads the header of a `-shm` file, and takes the locks that keep unread frames in the WAL.
//!
//! A WAL restarts only if all its frames are checkpointed and no one holds read lock 1 to 4. A
//! checkpoint copies frames only if no one holds read lock 0. The capture holds one of the two,
//! and exchanges them only when it has read every checkpointed frame. The locks prove nothing,
//! because the last close and the exclusive locking mode ignore them.

use std::ops::Range;

use maniac_disk::os::LockMode;

use crate::error::Result;
use crate::files::app_file::{AppFile, u32_at};
use crate::wal::log_file::{Salt, checksum};

/// The offsets of fields, which have the machine's byte order. The file starts with two copies of
/// the header.
mod at {
    pub(crate) const VERSION: usize = 0;
    pub(crate) const COMMITS: usize = 8;
    pub(crate) const FRAMES: usize = 16;
    pub(crate) const SALT: usize = 32;
    pub(crate) const CHECKSUM: usize = 40;
    pub(crate) const SECOND_COPY: usize = 48;
    pub(crate) const BACKFILLED: usize = 96;
    pub(crate) const READ_MARKS: usize = 100;
    pub(crate) const ATTEMPTED: usize = 128;
    pub(crate) const END: usize = 136;
}

const VERSION: u32 = 3_007_000;
const CHECKPOINT_LOCK: Range<u64> = 121..122;
const FIRST_READ_LOCK: u64 = 123;
/// Every process that uses the file shares this lock. The first one resets the file, so the
/// capture must not take it.
const IN_USE_LOCK: Range<u64> = 128..129;
/// The mark of a read lock that no reader has used since the last checkpoint.
const UNUSED_MARK: u32 = u32::MAX;
/// A read is repeated this often if a writer has torn both copies of the header.
const READ_ATTEMPTS: usize = 10;

/// The state of the WAL.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct IndexHeader {
    pub salt: Salt,
    /// The number of committed frames.
    pub frames: u32,
    /// Counts commits, also across restarts.
    pub commits: u32,
    /// The number of frames that checkpoints have copied.
    pub backfilled: u32,
    /// The number of frames that the newest checkpoint aims to have copied.
    pub attempted: u32,
    /// The copies differ, because a writer is between them or has died there.
    pub is_torn: bool,
    /// For each read lock, the number of frames to which its holders limit checkpoints.
    marks: [u32; 5],
}

impl IndexHeader {
    /// Returns true if the WAL has restarted exactly once, which increments the salt's first half.
    pub(crate) fn follows(&self, earlier: &IndexHeader) -> bool {
        u32_at(&self.salt, 0) == u32_at(&earlier.salt, 0).wrapping_add(1)
    }
}

/// The lock that protects unread frames.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Hold {
    Nothing,
    /// Read lock 0. The WAL can restart once, if it is fully checkpointed.
    Checkpoints,
    /// One of the read locks 1 to 4. Checkpoints proceed, but the WAL cannot restart.
    Restart(usize),
}

impl Hold {
    fn bytes(self) -> Option<Range<u64>> {
        let byte = match self {
            Hold::Nothing => return None,
            Hold::Checkpoints => FIRST_READ_LOCK,
            Hold::Restart(slot) => FIRST_READ_LOCK + slot as u64,
        };
        Some(byte..byte + 1)
    }
}

/// SQLite's WAL index, the `-shm` file. Its header says how many frames are committed, and how many
/// are backfilled.
pub(crate) struct WalIndex {
    file: AppFile,
    hold: Hold,
}

impl WalIndex {
    pub(crate) fn new(file: AppFile) -> WalIndex {
        WalIndex {
            file,
            hold: Hold::Nothing,
        }
    }

    pub(crate) fn hold(&self) -> Hold {
        self.hold
    }

    /// Returns `None` if the file has no valid header, as before SQLite's recovery has built one.
    pub(crate) fn header(&self) -> Result<Option<IndexHeader>> {
        for _ in 0..READ_ATTEMPTS {
            // Read instead of mapping the file, because another process may truncate it.
            let Some(bytes) = self.file.read_array::<{ at::END }>(0)? else {
                break;
            };
            let word =
                |at: usize| u32::from_ne_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
            let is_valid = |copy: &usize| {
                let sum = checksum([0; 2], &bytes[*copy..][..at::CHECKSUM], u32::from_ne_bytes);
                let stored_sum = [word(copy + at::CHECKSUM), word(copy + at::CHECKSUM + 4)];
                word(copy + at::VERSION) == VERSION && sum == stored_sum
            };
            // A writer updates the second copy first, so use that one only if the first is torn.
            if let Some(copy) = [0, at::SECOND_COPY].into_iter().find(is_valid) {
                return Ok(Some(IndexHeader {
                    salt: *bytes[copy + at::SALT..].first_chunk().expect("eight bytes"),
                    frames: word(copy + at::FRAMES),
                    commits: word(copy + at::COMMITS),
                    backfilled: word(at::BACKFILLED),
                    attempted: word(at::ATTEMPTED),
                    is_torn: bytes[..at::SECOND_COPY] != bytes[at::SECOND_COPY..at::BACKFILLED],
                    marks: std::array::from_fn(|slot| word(at::READ_MARKS + 4 * slot)),
                }));
            }
        }
        Ok(None)
    }

    /// Returns true if a connection uses the file. Otherwise it may date from before a power loss.
    pub(crate) fn is_in_use(&self) -> Result<bool> {
        Ok(self.file.other_lock(IN_USE_LOCK)? == Some(LockMode::Shared))
    }

    pub(crate) fn is_checkpoint_running(&self) -> Result<bool> {
        Ok(self.file.other_lock(CHECKPOINT_LOCK)?.is_some())
    }

    /// Prevents a restart, by the read lock that limits checkpoints least. While a restart has
    /// that lock, it prevents the next one.
    pub(crate) fn prevent_restart(&mut self, header: &IndexHeader) -> Result<()> {
        // The higher a lock's mark, the more frames a checkpoint may copy. An unused lock has the
        // highest.
        let best = (1..header.marks.len())
            .max_by_key(|slot| header.marks[*slot])
            .expect("four read locks");
        let is_held =
            matches!(self.hold, Hold::Restart(slot) if header.marks[slot] == header.marks[best]);
        if !is_held && self.try_take(Hold::Restart(best))? {
            self.keep(Hold::Restart(best))?;
        } else if self.hold == Hold::Nothing && self.try_take(Hold::Checkpoints)? {
            // That lock is not available, so settle for read lock 0.
            self.keep(Hold::Checkpoints)?;
        }
        Ok(())
    }

    /// Returns true if the capture's lock prevents a restart, and lets checkpoints copy all frames.
    pub(crate) fn holds_unused_lock(&self, header: &IndexHeader) -> bool {
        matches!(self.hold, Hold::Restart(slot) if header.marks[slot] == UNUSED_MARK)
    }

    /// Takes a second lock, which the caller must then keep or release.
    pub(crate) fn try_take(&self, second: Hold) -> Result<bool> {
        match second.bytes() {
            Some(bytes) => self.file.try_share(bytes),
            None => Ok(true),
        }
    }

    /// Releases the lock that was held before `second` was taken.
    pub(crate) fn keep(&mut self, second: Hold) -> Result<()> {
        let first = std::mem::replace(&mut self.hold, second);
        self.release(first)
    }

    pub(crate) fn release(&self, hold: Hold) -> Result<()> {
        match hold.bytes() {
            Some(bytes) => self.file.unlock(bytes),
            None => Ok(()),
        }
    }
}
