//! Reads small files, and replaces them atomically.

use std::io;
use std::path::Path;

use crate::{Disk, File, Open};

/// The file name suffix of temporary files.
const UNFINISHED: &str = ".new";

/// Reads a file, up to `max_bytes`.
///
/// # Errors
/// Fails if the file cannot be opened or read.
pub fn read_whole(disk: &dyn Disk, path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let file = disk.open(path, Open::Read)?;
    let mut bytes = vec![0; file.stat()?.length.min(max_bytes) as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Lets `write` fill a temporary file, and renames that to `path`. For durability, `write` must
/// sync the file, and the caller must then sync the directory.
///
/// # Errors
/// Fails if creating, writing or renaming fails. `path` is then unchanged.
pub fn replace_whole(
    disk: &dyn Disk,
    path: &Path,
    write: impl FnOnce(&dyn File) -> io::Result<()>,
) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new(""));
    let name = path.file_name().unwrap_or_default();
    let prefix = format!("{}-", name.to_string_lossy());
    let (partial, file) = disk.create_temporary(directory, &prefix, UNFINISHED)?;
    let written = write(&*file).and_then(|()| disk.rename(&partial, path));
    if written.is_err() {
        discard_temporary(disk, &partial);
    }
    written
}

/// Removes a temporary file that is no longer needed. A failure is logged, not returned.
pub fn discard_temporary(disk: &dyn Disk, path: &Path) {
    if let Err(error) = disk.remove(path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove a temporary file");
    }
}
