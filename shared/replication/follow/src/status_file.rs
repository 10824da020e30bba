//! The file `FOLLOWER`, through which any process can wait for the capture and read its state.
//!
//! A caller increments the request number. The capture copies it to the answer number once it has
//! recorded everything that was committed before, or has failed to. Integers are little-endian.

use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
use std::path::PathBuf;

use maniac_base::Kind;
use maniac_disk::os::Os;
use maniac_disk::{Disk, File, Open};
use maniac_store::{Store, Task, TaskLock};

use crate::error::{FollowError, Result};
use crate::poll::CHUNK_BYTES;

const NAME: &str = "FOLLOWER";
const MAX_BYTES: usize = 4096;

/// Byte offsets in the file.
mod at {
    pub(crate) const REQUEST: usize = 0;
    pub(crate) const ANSWER: usize = 8;
    pub(crate) const COMPARED_BYTES: usize = 16;
    pub(crate) const TOTAL_BYTES: usize = 24;
    pub(crate) const HEARTBEAT: usize = 32;
    pub(crate) const IS_WAL: usize = 40;
    /// UTF-8, up to a zero byte.
    pub(crate) const ERROR: usize = 41;
    pub(crate) const CURRENT_AS_OF: usize = 4048;
    pub(crate) const LAST_WORK: usize = 4056;
    pub(crate) const CHECKED_BYTES: usize = 4064;
    pub(crate) const BYTES_TO_CHECK: usize = 4072;
    pub(crate) const DIRECTORY_DEVICE: usize = 4080;
    pub(crate) const DIRECTORY_INODE: usize = 4088;
}

/// The work for which a caller is waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The capture compares the file with the store.
    Comparing,
    /// The capture checks the structure of all pages.
    Checking,
    /// The capture writes a version, or waits for a lock. The amount of work is unknown.
    Recording,
}

/// The completed and the total bytes of a long operation.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct ByteProgress {
    pub done: u64,
    pub total: u64,
}

/// The content of the status file.
pub(crate) struct CaptureStatus {
    /// The last request that the capture has answered.
    pub answer: u64,
    /// The progress of the newest comparison.
    pub compared: ByteProgress,
    /// The progress of a running check of the structure.
    checked: ByteProgress,
    /// Changes while the capture works on something that has no other measure of progress.
    last_work: u64,
    /// When the capture was last active, by the monotonic clock, which no one can set.
    pub heartbeat_ns: u64,
    /// The heartbeat of the newest check after which the store had all earlier commits.
    pub current_as_of_ns: u64,
    pub is_wal: bool,
    /// The device and the inode of the followed file's directory.
    pub directory: (u64, u64),
    pub error: Option<FollowError>,
}

impl CaptureStatus {
    /// Returns the phase, with its completed and its total bytes.
    pub(crate) fn phase(&self) -> (Phase, (u64, u64)) {
        let CaptureStatus {
            compared, checked, ..
        } = self;
        if checked.total > 0 {
            (Phase::Checking, (checked.done, checked.total))
        } else if compared.total.saturating_sub(compared.done) > CHUNK_BYTES as u64 {
            (Phase::Comparing, (compared.done, compared.total))
        } else {
            // A comparison with at most one chunk left is reported as recording too.
            (Phase::Recording, (0, 0))
        }
    }

    pub(crate) fn has_advanced_since(&self, earlier: &CaptureStatus) -> bool {
        self.compared != earlier.compared
            || self.checked != earlier.checked
            || self.last_work != earlier.last_work
    }
}

/// The open file `FOLLOWER`. A caller that waits for the capture writes a numbered *request* to it,
/// which is *answered* once the earlier commits are recorded.
pub(crate) struct StatusFile {
    pub path: PathBuf,
    file: Box<dyn File>,
}

impl StatusFile {
    pub(crate) fn open(store: &Store, how: Open) -> Result<StatusFile> {
        let path = store.path().join(NAME);
        let file = store
            .disk()
            .open(&path, how)
            .map_err(FollowError::io(&path, "open"))?;
        Ok(StatusFile { path, file })
    }

    /// Returns true if this user, or the file system, allows no writes to the status file.
    pub(crate) fn is_read_only(store: &Store) -> bool {
        let opened = store.disk().open(&store.path().join(NAME), Open::Write);
        opened.is_err_and(|error| matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem))
    }

    /// Asks the capture to catch up, and returns the number that its answer must reach. Closing
    /// the handle of the lock raises the file event that wakes the capture.
    pub(crate) fn request(&self, store: &Store) -> Result<u64> {
        let locks = store
            .disk()
            .locks(&self.path)
            .map_err(FollowError::io(&self.path, "open"))?;
        // An exclusive lock on byte 0 keeps two callers from taking the same number.
        locks.lock(0).map_err(FollowError::io(&self.path, "lock"))?;
        let request = self.last_request()? + 1;
        self.write(&request.to_le_bytes(), at::REQUEST)?;
        Ok(request)
    }

    pub(crate) fn last_request(&self) -> Result<u64> {
        Ok(u64::from_le_bytes(self.read_at(at::REQUEST)?))
    }

    /// Reports that the capture has handled all requests up to `request`, and wakes the callers.
    pub(crate) fn answer(&self, store: &Store, request: u64) -> Result<()> {
        self.write(&request.to_le_bytes(), at::ANSWER)?;
        store.interrupt();
        Ok(())
    }

    pub(crate) fn set_progress(&self, done: u64, total: u64) -> Result<()> {
        self.write(
            [done.to_le_bytes(), total.to_le_bytes()].as_flattened(),
            at::COMPARED_BYTES,
        )
    }

    /// Publishes the progress of a check of the structure. A total of 0 ends the check.
    pub(crate) fn set_checked(&self, done: u64, total: u64) -> Result<()> {
        self.write(
            [done.to_le_bytes(), total.to_le_bytes()].as_flattened(),
            at::CHECKED_BYTES,
        )
    }

    /// Writes a heartbeat, and returns its time.
    pub(crate) fn heartbeat(&self) -> Result<u64> {
        let now_ns = Os.monotonic_ns();
        self.write(&now_ns.to_le_bytes(), at::HEARTBEAT)?;
        Ok(now_ns)
    }

    /// Tells the readers that cannot make a request that all commits before a heartbeat are
    /// recorded.
    pub(crate) fn set_current_as_of(&self, heartbeat_ns: u64) -> Result<()> {
        self.write(&heartbeat_ns.to_le_bytes(), at::CURRENT_AS_OF)
    }

    /// Writes a heartbeat that also restarts the timeouts of waiting callers.
    pub(crate) fn record_work(&self) -> Result<()> {
        self.write(&Os.now_ms().to_le_bytes(), at::LAST_WORK)?;
        self.heartbeat()?;
        Ok(())
    }

    pub(crate) fn set_wal(&self, is_wal: bool) -> Result<()> {
        self.write(&[u8::from(is_wal)], at::IS_WAL)
    }

    pub(crate) fn set_directory(&self, (device, inode): (u64, u64)) -> Result<()> {
        self.write(
            [device.to_le_bytes(), inode.to_le_bytes()].as_flattened(),
            at::DIRECTORY_DEVICE,
        )
    }

    /// Sets the error. An empty message clears it.
    pub(crate) fn set_error(&self, message: &str) -> Result<()> {
        // Cut the message so that it and its zero byte end before the next field.
        let message = &message[..message.floor_char_boundary(at::CURRENT_AS_OF - at::ERROR - 1)];
        self.write(&[message.as_bytes(), &[0]].concat(), at::ERROR)
    }

    pub(crate) fn read(&self) -> Result<CaptureStatus> {
        let bytes: [u8; MAX_BYTES] = self.read_at(0)?;
        let number =
            |at: usize| u64::from_le_bytes(*bytes[at..].first_chunk().expect("eight bytes"));
        let error = bytes[at::ERROR..]
            .split(|byte| *byte == 0)
            .next()
            .filter(|error| !error.is_empty());
        Ok(CaptureStatus {
            answer: number(at::ANSWER),
            compared: ByteProgress {
                done: number(at::COMPARED_BYTES),
                total: number(at::TOTAL_BYTES),
            },
            checked: ByteProgress {
                done: number(at::CHECKED_BYTES),
                total: number(at::BYTES_TO_CHECK),
            },
            last_work: number(at::LAST_WORK),
            heartbeat_ns: number(at::HEARTBEAT),
            current_as_of_ns: number(at::CURRENT_AS_OF),
            is_wal: bytes[at::IS_WAL] == 1,
            directory: (number(at::DIRECTORY_DEVICE), number(at::DIRECTORY_INODE)),
            error: error.map(String::from_utf8_lossy).map(|error| {
                // The capture stores the error's kind as a label before its message.
                let (kind, message) =
                    Kind::split_label(&error).unwrap_or((Kind::Unavailable, &error));
                FollowError::Reported {
                    kind,
                    message: message.to_owned(),
                }
            }),
        })
    }

    /// Bytes after the end of the file are zero.
    fn read_at<const N: usize>(&self, at: usize) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.file
            .read_at(&mut bytes, at as u64)
            .map_err(FollowError::io(&self.path, "read"))?;
        Ok(bytes)
    }

    fn write(&self, bytes: &[u8], at: usize) -> Result<()> {
        self.file
            .write_all_at(bytes, at as u64)
            .map_err(FollowError::io(&self.path, "write"))
    }
}

/// Returns true if any process runs a capture for the store.
pub(crate) fn is_running(store: &Store) -> Result<bool> {
    Ok(TaskLock::is_taken(
        &**store.disk(),
        store.path(),
        Task::FollowFile,
    )?)
}
