//! Tests the behaviour of locks and mappings on which the processes of a store rely.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use super::permissions::parent_of;
use super::process::peek;
use crate::{Disk, File, HEAD_BYTES, Open};

/// An offset beyond the first memory page on every supported system.
const SECOND_PAGE: usize = 64 << 10;
/// A byte as large as those that a store locks.
const BYTE: u64 = (1 << 62) - 1;

/// Implements [`Disk::check_file_system`].
pub(super) fn check_file_system(disk: &dyn Disk, scratch: &Path) -> io::Result<()> {
    let file = disk.open(scratch, Open::Replace)?;
    let checked = check_locks(disk, scratch).and_then(|()| check_mappings(&*file));
    // Remove the file in any case, but report a failed check first.
    let removed = disk.remove(scratch);
    checked.and(removed)
}

/// Fails with `Unsupported` unless the file system has kept the `promise`.
fn require(promise: &str, is_kept: bool) -> io::Result<()> {
    if is_kept {
        return Ok(());
    }
    let message = format!(
        "a store needs {promise}, which this file system or kernel does not provide. Use a local \
         disk; in a container, a volume; in Windows, a directory of WSL 2's own file system"
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, message))
}

/// Checks that byte-range locks belong to their handles, and that directories can be locked.
fn check_locks(disk: &dyn Disk, scratch: &Path) -> io::Result<()> {
    let first = disk.locks(scratch)?;
    let second = disk.locks(scratch)?;
    let is_locked = first.try_lock(BYTE).is_ok_and(|is_taken| is_taken);
    require("open-file-description locks", is_locked)?;
    // Closing any descriptor of the file would release a lock that belongs to the process.
    drop(disk.open(scratch, Open::Read)?);
    let excludes = second.is_held_elsewhere(BYTE..BYTE + 1)?
        && !second.try_lock(BYTE)?
        && second.try_lock(BYTE - 1)?;
    require(
        "byte-range locks that belong to a descriptor, and not to its process",
        excludes,
    )?;

    let directory = parent_of(scratch);
    let first = disk.shared_locks(directory)?;
    let second = disk.shared_locks(directory)?;
    require(
        "locks on directories",
        first.share(BYTE).is_ok() && second.is_held_elsewhere(BYTE..BYTE + 1)?,
    )
}

/// The file never has more than one block, so a nearly full disk does not fail here first.
fn check_mappings(file: &dyn File) -> io::Result<()> {
    let map = file.map(2 * SECOND_PAGE)?;
    // `peek` cannot crash the process, as a direct read of an invalid page would.
    let mapped =
        |offset| peek::<8>(map.slice(0, 0).as_ptr() as usize + offset).map(u64::from_ne_bytes);
    // The first write extends the file, and the second changes a page that is already mapped.
    for value in [1_u64, 2] {
        file.write_all_at(&value.to_ne_bytes(), SECOND_PAGE as u64)?;
        require(
            "mappings that show later writes to a growing file",
            mapped(SECOND_PAGE) == Some(value),
        )?;
    }
    // A store through a writable mapping must appear in the other mapping.
    file.set_length(0)?;
    file.write_all_at(&[0; HEAD_BYTES], 0)?;
    let words = file.words(true)?;
    words.get().magic.store(3, SeqCst);
    require("shared memory through mapped files", mapped(0) == Some(3))
}
