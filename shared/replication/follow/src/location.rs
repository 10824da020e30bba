//! Identifies the followed file by its directory's inode and its name.
//!
//! Unlike the path, they are the same at each mount point. Unlike the file's own inode, they
//! survive a replacement, and determine which WAL or journal SQLite uses.

use std::path::{Path, PathBuf};

use maniac_disk::Disk;
use maniac_disk::os::{Os, nonlocal_file_system};
use maniac_store::Store;

use crate::error::{FollowError, Result};
use crate::status_file::StatusFile;

pub(crate) struct FileLocation {
    /// The path without symbolic links.
    pub path: PathBuf,
    /// The absolute path that the user has named.
    named: PathBuf,
}

impl FileLocation {
    pub(crate) fn of(file: &Path) -> Result<FileLocation> {
        let path = Os.resolve(file).map_err(FollowError::io(file, "find"))?;
        let named = std::path::absolute(file).map_err(FollowError::io(file, "find"))?;
        Ok(FileLocation { path, named })
    }

    /// Returns the device and the inode of the file's directory.
    fn directory(&self) -> Option<(u64, u64)> {
        Some(Os.stat(self.path.parent()?).ok()?.identity)
    }

    /// Returns true if this is the file that was saved with the path `followed`.
    pub(crate) fn is_same_file(&self, followed: &Path, status: &StatusFile) -> Result<bool> {
        Ok(followed.file_name() == self.path.file_name()
            && Some(status.read()?.directory) == self.directory())
    }

    /// Makes this the store's followed file.
    pub(crate) fn save(&self, store: &Store, status: &StatusFile) -> Result<()> {
        if let Some(directory) = self.directory() {
            status.set_directory(directory)?;
        }
        if store.followed_file().path()?.as_ref() != Some(&self.path) {
            store.followed_file().set_path(Some(&self.path))?;
        }
        Ok(())
    }

    /// Fails if the user has named a symbolic link that now leads to another file.
    pub(crate) fn check_link(&self) -> Result<()> {
        if self.named != self.path
            && let Ok(other) = Os.resolve(&self.named)
            && other != self.path
        {
            let other = other.display();
            let path = self.path.display();
            let reason =
                format!("it now leads to {other} instead of {path}. Start following it again");
            return Err(FollowError::refused(&self.named, reason));
        }
        Ok(())
    }
}

/// Returns a warning if the file system of `file` may hide the application's locks and writes.
/// The file need not exist yet.
pub(crate) fn file_system_warning(file: &Path) -> Option<String> {
    // Try the file and then its directory. The inner `None` is a local file system.
    let name = file
        .ancestors()
        .take(2)
        .find_map(|path| nonlocal_file_system(path).ok())??;
    Some(format!(
        "{} is on {name}. Unless the application uses this same mount, its locks and writes may not be visible, and \
         versions may be stale or corrupt. Follow the file where the application opens it",
        file.display()
    ))
}
