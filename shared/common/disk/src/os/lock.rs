//! Byte-range locks: open-file-description locks, which belong to a handle and not to a process.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::RawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::fork::ForkSafeFile;
use super::permissions::create;
use crate::Locks;

/// An operation on a range of bytes.
pub(super) enum Op {
    /// Takes an exclusive lock without waiting.
    Try,
    /// Takes a shared lock without waiting.
    Share,
    /// Waits for an exclusive lock.
    Wait,
    Unlock,
}

/// An open handle of a lock file.
pub(super) struct LockFile(ForkSafeFile);

impl LockFile {
    pub(crate) fn open(path: &Path) -> io::Result<LockFile> {
        let open = || {
            create(
                OpenOptions::new()
                    .read(true)
                    .write(true)
                    .create(true)
                    .truncate(false),
                path,
            )
        };
        // Forked children close a `ForkSafeFile`. `drop` discards a file that races with a fork.
        ForkSafeFile::open(open, drop).map(LockFile)
    }

    pub(crate) fn open_read_only(path: &Path) -> io::Result<LockFile> {
        ForkSafeFile::open(|| File::open(path), drop).map(LockFile)
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        unlock_all(self.0.fd());
    }
}

impl Locks for LockFile {
    fn try_lock(&self, byte: u64) -> io::Result<bool> {
        lock_bytes(self.0.fd(), byte..byte + 1, Op::Try)
    }

    fn lock(&self, byte: u64) -> io::Result<()> {
        lock_bytes(self.0.fd(), byte..byte + 1, Op::Wait)?;
        Ok(())
    }

    fn share(&self, byte: u64) -> io::Result<()> {
        lock_bytes(self.0.fd(), byte..byte + 1, Op::Share)?;
        Ok(())
    }

    fn unlock(&self, byte: u64) {
        // Closing the handle releases the lock in any case.
        if let Err(error) = lock_bytes(self.0.fd(), byte..byte + 1, Op::Unlock) {
            tracing::warn!(byte, %error, "cannot release a file lock");
        }
    }

    fn is_held_elsewhere(&self, bytes: Range<u64>) -> io::Result<bool> {
        // To the kernel, a length of 0 means "to the end of the file", so do not ask for that.
        Ok(!bytes.is_empty() && conflicting_lock(self.0.fd(), bytes)?.is_some())
    }

    fn inode(&self) -> io::Result<u64> {
        Ok(self.0.file()?.metadata()?.ino())
    }
}

/// Returns false if another handle holds a conflicting lock.
pub(super) fn lock_bytes(fd: RawFd, bytes: Range<u64>, op: Op) -> io::Result<bool> {
    let (kind, command) = match op {
        Op::Share => (libc::F_RDLCK, libc::F_OFD_SETLK),
        Op::Try => (libc::F_WRLCK, libc::F_OFD_SETLK),
        Op::Wait => (libc::F_WRLCK, libc::F_OFD_SETLKW),
        Op::Unlock => (libc::F_UNLCK, libc::F_OFD_SETLK),
    };
    let lock = range(kind, bytes.start as i64, (bytes.end - bytes.start) as i64);
    loop {
        // SAFETY: `lock` is a whole `flock` that outlives the call; a bad descriptor is an error,
        // not a fault.
        if unsafe { libc::fcntl(fd, command, &lock) } == 0 {
            return Ok(true);
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EINTR) => continue,
            // POSIX allows either code for a conflict.
            Some(libc::EAGAIN | libc::EACCES) => return Ok(false),
            _ => return Err(error),
        }
    }
}

pub(super) fn unlock_all(fd: RawFd) {
    // A length of 0 reaches to the end of the file.
    let all = range(libc::F_UNLCK, 0, 0);
    // SAFETY: `all` outlives the call. If the call fails, closing the file releases the locks.
    unsafe { libc::fcntl(fd, libc::F_OFD_SETLK, &all) };
}

/// The mode of a byte-range lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// Other handles may share the lock.
    Shared,
    /// No other handle has a lock on the bytes.
    Exclusive,
}

/// Returns the mode of one lock that another handle has on any of the bytes. Does not take a lock.
pub(super) fn conflicting_lock(fd: RawFd, bytes: Range<u64>) -> io::Result<Option<LockMode>> {
    // Ask about an exclusive lock, because that conflicts with locks of both modes.
    let mut lock = range(
        libc::F_WRLCK,
        bytes.start as i64,
        (bytes.end - bytes.start) as i64,
    );
    // SAFETY: `lock` is a whole `flock` that outlives the call, which writes to nothing else.
    if unsafe { libc::fcntl(fd, libc::F_OFD_GETLK, &mut lock) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(match lock.l_type as _ {
        libc::F_RDLCK => Some(LockMode::Shared),
        libc::F_WRLCK => Some(LockMode::Exclusive),
        // The kernel answers `F_UNLCK` if nothing conflicts.
        _ => None,
    })
}

/// Describes a lock on a byte range. `kind` is generic because its constants are `int` on Linux,
/// and `short` on macOS.
pub(super) fn range(kind: impl Into<i32>, start: i64, length: i64) -> libc::flock {
    libc::flock {
        l_type: kind.into() as _,
        l_whence: libc::SEEK_SET as _,
        l_start: start,
        l_len: length,
        l_pid: 0,
    }
}
