//! The interface to the operating system: files, locks, shared memory, time, randomness and
//! threads.
//!
//! [`os`] implements it for Linux and macOS, and holds all `unsafe` code of the storage layer. With
//! the feature `sim`, the module `sim` implements it as a deterministic simulation for crash tests.
//!
//! Start with [`Disk`], which opens a [`File`] or [`Locks`]. The storage crates reach the machine
//! through it, so that a test can replace it. This crate does not know their file formats, apart
//! from the layout of the shared memory in [`HeadWords`].
//!
//! ```
//! use maniac_disk::os::Os;
//! use maniac_disk::{Disk, read_whole, replace_whole};
//!
//! let directory = tempfile::tempdir()?;
//! let path = directory.path().join("settings");
//!
//! // Replace a file atomically and durably.
//! replace_whole(&Os, &path, |file| {
//!     file.write_all_at(b"content", 0)?;
//!     file.sync_all()
//! })?;
//! Os.sync_directory(directory.path())?;
//!
//! assert_eq!(read_whole(&Os, &path, 4096)?, b"content");
//! # Ok::<(), std::io::Error>(())
//! ```

#![warn(missing_docs)]

#[cfg(not(all(
    any(target_os = "linux", target_os = "macos"),
    target_pointer_width = "64"
)))]
compile_error!("Maniac needs 64-bit Linux or macOS. On Windows, build and run it in WSL 2.");

mod access;
mod condvar;
pub mod os;
#[cfg(feature = "sim")]
pub mod sim;
pub mod threads;
mod whole;
mod words;

use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU32;
use std::time::Duration;

pub use access::Access;
pub use condvar::Condvar;
pub use whole::{discard_temporary, read_whole, replace_whole};
pub use words::{
    CUTS, HEAD_BYTES, HOLDERS, HeadWords, HolderSlot, WAITER_SLOTS, WaiterSlot, WaiterSlots,
};

/// The mode in which a file is opened. All modes allow reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for writing.
    Write,
    /// Opens a file for writing, and creates it if necessary.
    Create,
    /// Creates a file, and fails if it exists.
    CreateNew,
    /// Creates a file, or truncates an existing one.
    Replace,
}

/// The metadata of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    /// The length in bytes.
    pub length: u64,
    /// True for a directory.
    pub is_directory: bool,
    /// The device and inode, which identify the file regardless of its name.
    pub identity: (u64, u64),
    /// The time of the last change to the contents or the metadata, in nanoseconds since the Unix
    /// epoch. The simulation does not record it.
    pub changed_ns: i128,
    /// The owner and the permissions. The simulation does not record them.
    pub access: Access,
}

/// The capacity of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The size of the file system in bytes.
    pub total: u64,
    /// The bytes that an unprivileged process can still allocate.
    pub free: u64,
}

/// A file system, with the clocks and threads of its machine.
///
/// Creating, renaming or removing a file is durable only after [`Disk::sync_directory`]. What
/// root creates in a directory of another user belongs to that user.
///
/// # Errors
/// All fallible methods return the operating system's error, without the path.
pub trait Disk: Send + Sync {
    /// Opens a file.
    ///
    /// # Errors
    /// `NotFound` if the mode needs an existing file, `AlreadyExists` for [`Open::CreateNew`], or
    /// `PermissionDenied`.
    fn open(&self, path: &Path, how: Open) -> io::Result<Box<dyn File>>;

    /// Creates a file with a unique name in `directory`. The caller must rename or remove it.
    ///
    /// # Errors
    /// Fails if the directory is missing or not writable.
    fn create_temporary(
        &self,
        directory: &Path,
        prefix: &str,
        suffix: &str,
    ) -> io::Result<(PathBuf, Box<dyn File>)>;

    /// Creates an anonymous file, which is deleted when it is closed.
    ///
    /// # Errors
    /// Fails if the directory is missing or not writable.
    fn create_unnamed(&self, directory: &Path) -> io::Result<Box<dyn File>>;

    /// Returns the metadata of a path, following symbolic links.
    ///
    /// # Errors
    /// `NotFound` if the path does not exist.
    fn stat(&self, path: &Path) -> io::Result<Stat>;

    /// Returns the capacity of the file system that contains a path.
    ///
    /// # Errors
    /// Fails if the path cannot be examined.
    fn space(&self, path: &Path) -> io::Result<Space>;

    /// Returns the canonical path, without symbolic links.
    ///
    /// # Errors
    /// `NotFound` if a part of the path does not exist.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf>;

    /// Returns the names in a directory, in arbitrary order.
    ///
    /// # Errors
    /// Fails if the directory is missing or unreadable.
    fn list(&self, directory: &Path) -> io::Result<Vec<OsString>>;

    /// Creates a directory, and fails if it exists.
    ///
    /// # Errors
    /// `AlreadyExists` if the path is taken. Also fails if its parent is missing or not writable.
    fn create_directory(&self, path: &Path) -> io::Result<()>;

    /// Creates the top directory of a store or of another copy, or takes an empty one. Users who
    /// cannot read `source` cannot enter it, and root gives it to the owner of `source`. Anything
    /// else at `path` stays as it is, for the caller to examine.
    ///
    /// # Errors
    /// Fails if the directory cannot be created, or cannot be closed to those users.
    fn create_directory_for(&self, path: &Path, source: Access) -> io::Result<()>;

    /// Creates a directory and its missing ancestors. Succeeds if the directory exists.
    ///
    /// # Errors
    /// Fails if a directory cannot be created, or if a file is in its place.
    fn create_directories(&self, path: &Path) -> io::Result<()> {
        // The root has no parent, and always exists.
        let Some(parent) = path.parent() else {
            return Ok(());
        };
        if self
            .stat(parent)
            .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        {
            self.create_directories(parent)?;
        }
        match self.create_directory(path) {
            // The directory existed, or another process has just created it.
            Err(_) if self.stat(path).is_ok_and(|stat| stat.is_directory) => Ok(()),
            result => result,
        }
    }

    /// Renames atomically, replacing a file or an empty directory at `to`.
    ///
    /// # Errors
    /// Fails if `from` is missing, or if the paths are on different file systems.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// `NotFound` if the file does not exist. Also fails if its directory is not writable.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory and all that is in it.
    ///
    /// # Errors
    /// Fails if an entry cannot be removed. Others may be gone by then.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;

    /// Makes the entries of a directory durable.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened, or on an I/O error.
    fn sync_directory(&self, path: &Path) -> io::Result<()>;

    /// Opens a lock file, and creates it if necessary.
    ///
    /// # Errors
    /// Fails if the file cannot be created or opened for writing.
    fn locks(&self, path: &Path) -> io::Result<Box<dyn Locks>>;

    /// Opens a directory or a file read-only. Only shared locks can be taken on it.
    ///
    /// # Errors
    /// Fails if the path is missing or unreadable.
    fn shared_locks(&self, path: &Path) -> io::Result<Box<dyn Locks>>;

    /// Tests that locks and mappings behave as [`Locks`], [`Map`] and [`Words`] promise. It
    /// replaces and removes the file `scratch`, which the caller must have to itself. A simulation
    /// needs no such test.
    ///
    /// # Errors
    /// `Unsupported` names the promise that the file system breaks. Also fails if `scratch` cannot
    /// be written.
    fn check_file_system(&self, _scratch: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Returns the wall-clock time, in milliseconds since the Unix epoch. It may jump.
    fn now_ms(&self) -> i64;

    /// Returns the time of a monotonic clock that all processes share, in nanoseconds.
    fn monotonic_ns(&self) -> u64;

    /// Blocks the calling thread.
    fn sleep(&self, duration: Duration);

    /// Sleeps while the word has the value, at most for `timeout`; may return early.
    fn wait(&self, word: &AtomicU32, value: u32, timeout: Duration);

    /// Wakes up to `count` threads, in any process, that wait on `word`. The caller has changed
    /// the word, so a system without futexes can poll it instead. Returns true if a thread is
    /// known to have been waiting.
    fn wake(&self, word: &AtomicU32, count: u32) -> bool;

    /// Returns 128 cryptographically secure random bits.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    fn random(&self) -> io::Result<u128>;

    /// Returns an id that changes at each reboot, or zeroes if it is unknown.
    fn boot(&self) -> [u64; 2];

    /// Returns a counter that differs between a forked child and its parent. Forks are counted from
    /// the first use of a lock file or of an [`os::ProcessLocal`].
    fn forks(&self) -> u64;

    /// Starts a detached thread.
    ///
    /// # Errors
    /// Fails if the operating system refuses another thread.
    fn spawn(&self, name: &str, run: Box<dyn FnOnce() + Send>) -> io::Result<()>;
}

/// An open file. Offsets and lengths are in bytes.
///
/// # Errors
/// All methods return the operating system's error. A failed write may have been partly applied.
pub trait File: Send + Sync {
    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file is too short, or an I/O error.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`, without syncing.
    ///
    /// # Errors
    /// Fails if the disk is full, or on an I/O error. Some of the bytes may have been written.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Like `write_all_at`, for a large file that is written in order and then synced. It keeps the
    /// backlog of unwritten data small, because a concurrent commit's fsync waits behind it.
    ///
    /// # Errors
    /// Fails like `write_all_at`, and if the writeback of earlier bytes has failed.
    fn write_bulk_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    /// Makes the contents durable, like `fdatasync`.
    ///
    /// # Errors
    /// Fails on an I/O error. Unsynced writes may then be lost, even if a later sync succeeds.
    fn sync_data(&self) -> io::Result<()>;

    /// Makes the contents and all metadata durable, like `fsync`.
    ///
    /// # Errors
    /// Fails like `sync_data`.
    fn sync_all(&self) -> io::Result<()>;

    /// Truncates the file, or extends it with zeroes.
    ///
    /// # Errors
    /// Fails if the file is not open for writing, or on an I/O error.
    fn set_length(&self, length: u64) -> io::Result<()>;

    /// Reads up to `buffer.len()` bytes and returns their number: 0 at the end of the file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Frees the disk space of a byte range, which then reads as zeroes. The length is unchanged.
    ///
    /// # Errors
    /// Fails if the file system does not support holes, or on an I/O error.
    fn punch_hole(&self, range: Range<u64>) -> io::Result<()>;

    /// Returns the disk space that the file occupies, which excludes its holes.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn allocated_bytes(&self) -> io::Result<u64>;

    /// Returns the file's metadata.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn stat(&self) -> io::Result<Stat>;

    /// Maps `length` bytes for reading. The mapping may extend past the end, to allow for growth.
    ///
    /// # Errors
    /// Fails if the file system has no mappings, or the process is out of address space.
    fn map(&self, length: usize) -> io::Result<Box<dyn Map>>;

    /// Like `map`, for a file of which most callers need single pages. A read that misses the page
    /// cache loads only its own pages, unless [`Map::read`] recognizes a scan.
    ///
    /// # Errors
    /// Fails like `map`.
    fn map_for_lookups(&self, length: usize) -> io::Result<Box<dyn Map>> {
        self.map(length)
    }

    /// Maps the file as a `HEAD` that is shared with other processes.
    ///
    /// # Errors
    /// Fails like `map`, and if `writable` is true for a file that is open read-only.
    fn words(&self, writable: bool) -> io::Result<Box<dyn Words>>;
}

/// A file's bytes, mapped for reading.
pub trait Map: Send + Sync {
    /// Returns the length of the mapping in bytes.
    fn length(&self) -> usize;

    /// Returns mapped bytes.
    ///
    /// The range must lie within the file, and must not change while the slice is alive. If it can
    /// change, the caller must validate the bytes after reading them.
    ///
    /// # Panics
    /// If the range does not lie within the mapping.
    fn slice(&self, offset: usize, length: usize) -> &[u8];

    /// Works like `slice`, but first downloads the range if the file is only partly cached.
    ///
    /// # Errors
    /// Fails if the download fails.
    fn read(&self, offset: usize, length: usize) -> io::Result<&[u8]> {
        Ok(self.slice(offset, length))
    }

    /// Returns false if bytes can be evicted, and thus zeroed, at any time. The caller must then
    /// copy them, and verify the copy.
    fn is_stable(&self) -> bool {
        true
    }

    /// Drops the mapped pages from the process's resident memory.
    fn release(&self);
}

/// The words of a mapped `HEAD`.
pub trait Words: Send + Sync {
    /// Returns the mapped words.
    fn get(&self) -> &HeadWords;
}

/// Words in private memory, which no other process sees.
impl Words for HeadWords {
    fn get(&self) -> &HeadWords {
        self
    }
}

/// Locks on single bytes of a file.
///
/// Locks belong to the handle, so two handles in one process exclude each other. They are released
/// when the handle is closed or the process dies. Forked children do not inherit them.
///
/// # Errors
/// All fallible methods return the operating system's error. A conflict is not an error.
pub trait Locks: Send + Sync {
    /// Takes an exclusive lock. Returns false if another handle holds the byte.
    ///
    /// # Errors
    /// Fails if the file system has no locks, or the handle is read-only.
    fn try_lock(&self, byte: u64) -> io::Result<bool>;

    /// Waits for an exclusive lock.
    ///
    /// # Errors
    /// Fails like `try_lock`.
    fn lock(&self, byte: u64) -> io::Result<()>;

    /// Takes a shared lock, unless another handle holds the byte exclusively.
    ///
    /// # Errors
    /// Fails if the file system has no locks.
    fn share(&self, byte: u64) -> io::Result<()>;

    /// Releases this handle's lock on `byte`.
    fn unlock(&self, byte: u64);

    /// Returns true if another handle, in any process, has locked any of the bytes.
    ///
    /// # Errors
    /// Fails if the file system has no locks.
    fn is_held_elsewhere(&self, bytes: Range<u64>) -> io::Result<bool>;

    /// Returns the inode of the open file, which may no longer be the file at its path.
    ///
    /// # Errors
    /// Fails in a forked child, or on an I/O error.
    fn inode(&self) -> io::Result<u64>;
}
