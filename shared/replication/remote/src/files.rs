//! File operations on a [`Disk`] whose errors name the path.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::Checksum;
use maniac_disk::os::Os;
use maniac_disk::{Disk, Open, read_whole};

use crate::error::{RemoteError, io};

/// The number of bytes that `checksum_of` reads at a time.
const READ_BYTES: usize = 1 << 20;
/// The number of attempts to remove a directory in which another process creates files.
const MAX_REMOVALS: usize = 100;

/// Returns the disk that the crate's entry points use. Simulations pass their own.
pub(crate) fn host_disk() -> Arc<dyn Disk> {
    Arc::new(Os)
}

pub(crate) fn create_directories(disk: &dyn Disk, path: &Path) -> Result<(), RemoteError> {
    disk.create_directories(path)
        .map_err(io(path, "create the directory"))
}

/// Returns the full paths of a directory's entries.
pub(crate) fn list(disk: &dyn Disk, directory: &Path) -> Result<Vec<PathBuf>, RemoteError> {
    Ok(disk
        .list(directory)
        .map_err(io(directory, "list"))?
        .iter()
        .map(|name| directory.join(name))
        .collect())
}

/// Removes a file if it exists.
pub(crate) fn remove(disk: &dyn Disk, path: &Path) -> Result<(), RemoteError> {
    ignore_missing(disk.remove(path)).map_err(io(path, "remove"))
}

/// Removes a directory and its contents if it exists. A process that has a cached store open may
/// create files in it meanwhile, so the removal is repeated until it finds none.
pub(crate) fn remove_directory(disk: &dyn Disk, path: &Path) -> Result<(), RemoteError> {
    for _ in 1..MAX_REMOVALS {
        match ignore_missing(disk.remove_directory(path)) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => (),
            removed => return removed.map_err(io(path, "remove")),
        }
    }
    ignore_missing(disk.remove_directory(path)).map_err(io(path, "remove"))
}

pub(crate) fn sync_directory(disk: &dyn Disk, path: &Path) -> Result<(), RemoteError> {
    disk.sync_directory(path).map_err(io(path, "fsync"))
}

pub(crate) fn read_text(disk: &dyn Disk, path: &Path) -> std::io::Result<String> {
    String::from_utf8(read_whole(disk, path, u64::MAX)?)
        .map_err(|error| std::io::Error::new(ErrorKind::InvalidData, error))
}

/// Overwrites a file in place, without fsync.
pub(crate) fn write(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<(), RemoteError> {
    let file = disk.open(path, Open::Replace).map_err(io(path, "write"))?;
    file.write_all_at(bytes, 0).map_err(io(path, "write"))
}

/// Overwrites a file in place, and syncs its contents.
pub(crate) fn write_synced(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<(), RemoteError> {
    let file = disk.open(path, Open::Replace).map_err(io(path, "write"))?;
    file.write_all_at(bytes, 0).map_err(io(path, "write"))?;
    file.sync_all().map_err(io(path, "write"))
}

pub(crate) fn ignore_missing(result: std::io::Result<()>) -> std::io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the checksum of the first `length` bytes that `read` supplies by offset.
pub(crate) fn checksum_of<E>(
    length: u64,
    read: impl Fn(u64, &mut [u8]) -> Result<(), E>,
) -> Result<u64, E> {
    let mut sum = Checksum::default();
    let mut buffer = vec![0; READ_BYTES.min(length as usize)];
    for at in (0..length).step_by(READ_BYTES) {
        let slice = &mut buffer[..(length - at).min(READ_BYTES as u64) as usize];
        read(at, slice)?;
        sum.with(slice);
    }
    Ok(sum.value())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_removed_while_files_are_created_in_it() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("cache");
        for _ in 0..50 {
            create_directories(&Os, &path).unwrap();
            std::thread::scope(|scope| {
                // Each file can defeat at most one attempt, so the last attempt must succeed.
                scope.spawn(|| {
                    let create = |n: usize| Os.open(&path.join(n.to_string()), Open::Replace);
                    (1..MAX_REMOVALS).all(|n| create(n).is_ok())
                });
                while list(&Os, &path).unwrap().is_empty() {}
                remove_directory(&Os, &path).unwrap();
            });
            assert!(Os.stat(&path).is_err());
        }
    }
}
