//! Reads and locks files that belong to another program, such as an SQLite library in this process.
//!
//! Closing any descriptor of a file releases all POSIX locks that the process has on it (fcntl(2)).
//! A descriptor is therefore not closed while its file has a name. It is parked for the next use.
//! Once many are parked, further files are opened in a table in which they can be closed.

use std::fs::File;
use std::io;
use std::mem::{self, ManuallyDrop};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use parking_lot::Mutex;

use super::ProcessLocal;
use super::facilities::IsolatedFile;
use super::fork::ForkSafeFile;
use super::lock::{LockMode, Op, conflicting_lock, lock_bytes, unlock_all};

const MAX_PARKED: usize = 64;

static PARKED: ProcessLocal<Mutex<Vec<ForkSafeFile>>> = ProcessLocal::new(Mutex::default);

/// A read-only handle whose locks and lifetime do not affect the other handles of its process.
pub struct ForeignFile(Handle);

enum Handle {
    /// A descriptor that is parked after use, unless its file has been deleted.
    Parkable(ManuallyDrop<ForkSafeFile>),
    /// A descriptor in a separate table, where closing it releases no locks of the process.
    Isolated(IsolatedFile),
    /// A descriptor of a file that has no locks to lose.
    Unlocked(File),
}

impl ForeignFile {
    /// Opens an existing file.
    ///
    /// # Errors
    /// Fails if the file is missing or unreadable.
    pub fn open(path: &Path) -> io::Result<ForeignFile> {
        let mut parked = PARKED.lock();
        // Close the descriptors of deleted files.
        parked.retain(has_name);
        let target = path.metadata()?;
        let is_target = |file: &ForkSafeFile| {
            let metadata = file.file().and_then(File::metadata);
            metadata.is_ok_and(|metadata| {
                metadata.dev() == target.dev() && metadata.ino() == target.ino()
            })
        };
        let index = parked.iter().position(is_target);
        if index.is_none()
            && parked.len() >= MAX_PARKED
            && let Some(file) = IsolatedFile::open(path)?
        {
            return Ok(ForeignFile(Handle::Isolated(file)));
        }
        let file = match index {
            Some(index) => parked.swap_remove(index),
            // A descriptor that has raced with a fork is leaked, as closing it would release locks.
            None => ForkSafeFile::open(|| open_without_waiting(path), mem::forget)?,
        };
        Ok(ForeignFile(Handle::Parkable(ManuallyDrop::new(file))))
    }

    /// Opens an existing file that its program never locks. Dropping the handle closes it.
    ///
    /// # Errors
    /// Fails if the file is missing or unreadable.
    pub fn open_unlocked(path: &Path) -> io::Result<ForeignFile> {
        open_without_waiting(path).map(|file| ForeignFile(Handle::Unlocked(file)))
    }

    /// Runs `operation` on the open file. For an isolated file, another thread runs it.
    fn with<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match &self.0 {
            Handle::Parkable(file) => operation(file.file()?),
            Handle::Isolated(file) => file.with(operation),
            Handle::Unlocked(file) => operation(file),
        }
    }

    /// Returns the metadata of the open file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn stat(&self) -> io::Result<crate::Stat> {
        self.with(crate::File::stat)
    }

    /// Reads until `buffer` is full or the file ends, and returns the number of bytes.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        match &self.0 {
            Handle::Parkable(file) => return fill(file.file()?, buffer, offset),
            Handle::Unlocked(file) => return fill(file, buffer, offset),
            Handle::Isolated(_) => {}
        }
        // Another thread reads an isolated file, so it needs a buffer of its own.
        let mut copy = vec![0; buffer.len()];
        let (copy, filled) =
            self.with(move |file| fill(file, &mut copy, offset).map(|filled| (copy, filled)))?;
        buffer[..filled].copy_from_slice(&copy[..filled]);
        Ok(filled)
    }

    /// Takes a shared lock without waiting. Returns false if another handle has an exclusive one.
    ///
    /// # Errors
    /// Fails if the file system has no locks.
    pub fn try_share(&self, bytes: Range<u64>) -> io::Result<bool> {
        self.with(|file| lock_bytes(file.as_raw_fd(), bytes, Op::Share))
    }

    /// Releases this handle's lock.
    ///
    /// # Errors
    /// Fails if the file system has no locks.
    pub fn unlock(&self, bytes: Range<u64>) -> io::Result<()> {
        self.with(|file| lock_bytes(file.as_raw_fd(), bytes, Op::Unlock))?;
        Ok(())
    }

    /// Returns the mode of one lock that another handle has on any of the bytes.
    ///
    /// # Errors
    /// Fails if the file system has no locks.
    pub fn other_lock(&self, bytes: Range<u64>) -> io::Result<Option<LockMode>> {
        self.with(|file| conflicting_lock(file.as_raw_fd(), bytes))
    }
}

impl Drop for ForeignFile {
    fn drop(&mut self) {
        let Handle::Parkable(file) = &mut self.0 else {
            return;
        };
        // SAFETY: the field is not used again.
        let file = unsafe { ManuallyDrop::take(file) };
        unlock_all(file.fd());
        // `file` fails in a forked child, which no longer has the descriptor.
        if file.file().is_ok() && has_name(&file) {
            PARKED.lock().push(file);
        }
    }
}

/// Opens a file without blocking. Opening a named pipe would otherwise wait for a writer.
fn open_without_waiting(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)
}

/// Reads until `buffer` is full or the file ends, and returns the number of bytes.
fn fill(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// Returns false if the file is known to have been deleted, so that it may be closed.
fn has_name(file: &ForkSafeFile) -> bool {
    file.file()
        .and_then(File::metadata)
        .map_or(true, |metadata| metadata.nlink() > 0)
}
