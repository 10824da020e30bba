//! Path encoding, the user's directories, and file permissions.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use super::fork::ForkSafeFile;
use super::permissions::create;

/// Interprets the bytes of a C string as a path. They need not be UTF-8.
pub fn path_from_bytes(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Returns the directory for cached stores, without creating it.
///
/// The first variable that is set and not empty decides: `$MANIAC_CACHE_DIR`,
/// `$XDG_CACHE_HOME/maniac`, `$HOME/.cache/maniac`.
pub fn cache_directory() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    if let Some(directory) = variable("MANIAC_CACHE_DIR") {
        return Some(directory);
    }
    if let Some(caches) = variable("XDG_CACHE_HOME") {
        return Some(caches.join("maniac"));
    }
    Some(variable("HOME")?.join(".cache/maniac"))
}

/// Reads a text file that the user has named. Unlike a file of a store, it may be a pipe.
///
/// # Errors
/// Fails if the file cannot be read or is not UTF-8.
pub fn read_user_file(path: &Path) -> io::Result<String> {
    std::fs::read_to_string(path)
}

/// Waits for an exclusive `flock` on a file, and holds it until the result is dropped. The file is
/// created if necessary. Forked children do not inherit the lock.
///
/// # Errors
/// Fails if the file cannot be created or locked.
pub fn lock_whole_file(path: &Path) -> io::Result<impl Send + use<>> {
    let open = || {
        create(
            fs::File::options().create(true).truncate(false).write(true),
            path,
        )
    };
    // Forked children close a `ForkSafeFile`. `drop` discards a file that races with a fork.
    let file = ForkSafeFile::open(open, drop)?;
    file.file()?.lock()?;
    Ok(WholeFileLock(file))
}

struct WholeFileLock(ForkSafeFile);

impl Drop for WholeFileLock {
    fn drop(&mut self) {
        // If this fails, closing the file releases the lock.
        let _ = self.0.file().and_then(fs::File::unlock);
    }
}

/// Works like [`lock_whole_file`], but returns `None` instead of waiting.
///
/// # Errors
/// Fails if the file cannot be created or locked.
pub fn try_lock_whole_file(path: &Path) -> io::Result<Option<fs::File>> {
    // Reading is enough for the lock, so another user may own the file.
    let file = fs::File::open(path)
        .or_else(|_| create(fs::File::options().create(true).append(true), path))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        Err(fs::TryLockError::Error(error)) => Err(error),
    }
}

/// Gives `to` the read and write permissions of `from`. Root also gives it that owner.
///
/// # Errors
/// Fails if either path does not exist, or if the process does not own `to`.
pub fn copy_permissions(from: &Path, to: &Path) -> io::Result<()> {
    let from = fs::metadata(from)?;
    // This fails unless the process is root, or is that owner.
    let _ = lchown(to, Some(from.uid()), Some(from.gid()));
    fs::set_permissions(to, Permissions::from_mode(from.mode() & 0o666))
}
