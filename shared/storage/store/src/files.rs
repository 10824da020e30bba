//! File operations that succeed if their work is already done.

use std::io::ErrorKind;
use std::path::Path;

use maniac_disk::Disk;

use crate::error::StoreError;

/// Removes a file, if it exists.
pub(crate) fn remove_file(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    match disk.remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(StoreError::io(path, "remove")),
    }
}

/// Creates a directory, unless it exists. Its parent is never created, because the store may have
/// been deleted.
pub(crate) fn ensure_directory(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    match disk.create_directory(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.map_err(StoreError::io(path, "create the directory")),
    }
}
