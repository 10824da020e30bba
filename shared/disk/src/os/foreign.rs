//! Reads and locks files that belong to another program, such as an SQLite library in this process.
//!
//! Closing any descriptor of a file releases all POSIX locks that the process has on it (fcntl(2)).
//! A descriptor is therefore not closed while its file has a name. It is parked for the next use.

use std::fs::File;
use std::io;
use std::mem::{self, ManuallyDrop};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use parking_lot::Mutex;

use super::fork::ForkSafeFile;
use super::lock::{LockMode, Op, conflicting_lock, lock_bytes, unlock_all};

static PARKED: Mutex<Vec<ForkSafeFile>> = Mutex::new(Vec::new());

/// A read-only handle whose locks and lifetime do not affect the other handles of its process.
pub struct ForeignFile(ManuallyDrop<ForkSafeFile>);

impl ForeignFile {
    /// Opens an existing file.
    ///
    /// # Errors
    /// Fails if the file is missing or unreadable.
    pub fn open(path: &Path) -> io::Result<ForeignFile> {
        let wanted = path.metadata()?;
        let mut parked = PARKED.lock();
        parked.retain(has_name);
        let is_wanted = |file: &ForkSafeFile| {
            file.file().metadata().is_ok_and(|found| (found.dev(), found.ino()) == (wanted.dev(), wanted.ino()))
        };
        let file = match parked.iter().position(is_wanted) {
            Some(index) => parked.swap_remove(index),
            None => ForkSafeFile::open(|| File::open(path), mem::forget)?,
        };
        Ok(ForeignFile(ManuallyDrop::new(file)))
    }

    /// Returns the metadata of the open file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn stat(&self) -> io::Result<crate::Stat> {
        crate::File::stat(self.0.file())
    }

    /// Reads until `buffer` is full or the file ends, and returns the number of bytes.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.0.file().read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    /// Takes a shared lock without waiting. Returns false if another handle has an exclusive one.
    ///
    /// # Errors
    /// Fails if the file system has no locks.
    pub fn try_share(&self, bytes: Range<u64>) -> io::Result<bool> {
        lock_bytes(self.0.fd(), bytes, Op::Share)
    }

    /// Releases this handle's lock.
    ///
    /// # Errors
    /// Fails if the file system has no locks.
    pub fn unlock(&self, bytes: Range<u64>) -> io::Result<()> {
        lock_bytes(self.0.fd(), bytes, Op::Unlock).map(drop)
    }

    /// Returns the mode of one lock that another handle has on any of the bytes.
    ///
    /// # Errors
    /// Fails if the file system has no locks.
    pub fn other_lock(&self, bytes: Range<u64>) -> io::Result<Option<LockMode>> {
        conflicting_lock(self.0.fd(), bytes)
    }
}

impl Drop for ForeignFile {
    fn drop(&mut self) {
        // SAFETY: the field is not used again.
        let file = unsafe { ManuallyDrop::take(&mut self.0) };
        unlock_all(file.fd());
        if has_name(&file) {
            PARKED.lock().push(file);
        }
    }
}

fn has_name(file: &ForkSafeFile) -> bool {
    file.file().metadata().map_or(true, |metadata| metadata.nlink() > 0)
}
