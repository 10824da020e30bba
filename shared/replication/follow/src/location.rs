//! Identifies the followed file by its directory's inode and its name.
//!
//! Unlike the path, they are the same at each mount point. Unlike the file's own inode, they survive
//! a replacement, and determine which WAL or journal SQLite uses.

use std::path::{Path, PathBuf};

use maniac_disk::Disk;
use maniac_disk::os::{Os, nonlocal_file_system};
use maniac_store::Store;

use crate::error::{FollowError, Result};
use crate::status_file::StatusFile;

pub(crate) struct Location {
    /// The path without symbolic links.
    pub path: PathBuf,
    /// The absolute path that the user has named.
    named: PathBuf,
}

impl Location {
    pub(crate) fn of(file: &Path) -> Result<Location> {
        let location = Os.resolve(file).and_then(|path| {
            Ok(Location {
                path,
                named: std::path::absolute(file)?,
            })
        });
        location.map_err(FollowError::io(file, "find"))
    }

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
        self.directory()
            .map_or(Ok(()), |directory| status.set_directory(directory))?;
        if store.followed_file().path()?.as_ref() != Some(&self.path) {
            store.followed_file().set_path(Some(&self.path))?;
        }
        Ok(())
    }

    /// Fails if the user has named a symbolic link that now leads to another file.
    pub(crate) fn check_link(&self) -> Result<()> {
        match (self.named != self.path).then(|| Os.resolve(&self.named)) {
            Some(Ok(other)) if other != self.path => {
                let other = other.display();
                let path = self.path.display();
                let reason =
                    format!("it now leads to {other} instead of {path}. Start following it again");
                Err(FollowError::refused(&self.named, reason))
            }
            _ => Ok(()),
        }
    }
}

/// Returns a warning if the file system of `file` may hide the application's locks and writes.
/// The file need not exist yet.
pub(crate) fn file_system_warning(file: &Path) -> Option<String> {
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
