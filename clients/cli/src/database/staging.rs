//! The directory in which a restore prepares a file or a store. The next restore resumes from it.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use maniac_base::Kind;
use maniac_disk::os::process_access;

use crate::failure::{Failure, Result, at_path};

/// The target of `maniac_restore`.
pub(crate) const STORE: &str = "store";
/// The directory in which `maniac_restore` keeps an unfinished download.
const UNFINISHED: &str = ".store.restore";
/// The lock file. Its presence also shows that the directory is a restore's.
const LOCK: &str = "restore.lock";
/// The mode of an export depends on its directories, and this one must not count.
const MODE: u32 = 0o711;

/// Holds `.NAME.restoring` beside a target. Dropping it keeps only what a retry can use.
///
/// To stage a file or a store is to prepare it in this directory, before it gets its final name.
pub(crate) struct Staging {
    directory: PathBuf,
    _lock: File,
}

/// Returns the path of the staging directory of `target`.
pub(crate) fn directory_for(target: &Path) -> PathBuf {
    target.with_file_name(format!(
        ".{}.restoring",
        target.file_name().unwrap_or_default().display()
    ))
}

impl Staging {
    /// Creates or takes over the directory beside `target`, and locks it. Fails with `Busy` if
    /// another process holds it.
    pub(crate) fn open(target: &Path) -> Result<Staging> {
        let directory = directory_for(target);
        match DirBuilder::new().mode(MODE).create(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let message = format!(
                    "the directory of {} does not exist: create or mount it",
                    target.display()
                );
                return Err(Failure::new(Kind::Input, message));
            }
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                return Err(at_path(&directory)(error));
            }
            _ => {}
        }

        // Use an existing directory only if an earlier restore by this user has left it.
        let metadata = directory.symlink_metadata().map_err(at_path(&directory))?;
        let path = directory.join(LOCK);
        let is_empty = || {
            directory
                .read_dir()
                .is_ok_and(|mut entries| entries.next().is_none())
        };
        if !metadata.is_dir()
            || metadata.uid() != process_access().user
            || (!path.exists() && !is_empty())
        {
            let message = format!(
                "{} is not from a restore by this user: move it away",
                directory.display()
            );
            return Err(Failure::new(Kind::Exists, message));
        }
        fs::set_permissions(&directory, Permissions::from_mode(MODE))
            .map_err(at_path(&directory))?;

        let lock = File::create(&path).map_err(at_path(&path))?;
        match lock.try_lock() {
            // The previous holder removes the file before it releases the lock, so the lock counts
            // only if the file still has its name.
            Ok(()) if lock.metadata()?.nlink() > 0 => {}
            Err(TryLockError::Error(error)) => return Err(at_path(&path)(error)),
            _ => {
                let message = format!(
                    "another process is restoring {}: wait for it",
                    target.display()
                );
                return Err(Failure::new(Kind::Busy, message));
            }
        }

        let staging = Staging {
            directory,
            _lock: lock,
        };
        // Remove the leftovers of an earlier attempt, except for a download that can be resumed.
        staging.retain(&[STORE, UNFINISHED])?;
        Ok(staging)
    }

    /// Removes what a restore has left beside a target that now exists. A failure is ignored,
    /// because it only wastes space.
    pub(crate) fn discard(target: &Path) {
        if directory_for(target).exists()
            && let Ok(staging) = Staging::open(target)
        {
            let _ = staging.retain(&[]);
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Removes a complete download. It is renamed first, so that a partly removed one never passes
    /// for complete.
    pub(crate) fn remove_store(&self) -> Result {
        let store = self.path(STORE);
        let removed = self.path("removed");
        match fs::rename(&store, &removed).and_then(|()| fs::remove_dir_all(&removed)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(at_path(&store)(error)),
            _ => Ok(()),
        }
    }

    /// Turns a complete download into an unfinished one, whose objects the next restore reuses.
    pub(crate) fn reopen_store(&self) -> Result {
        let outdated = self.path("outdated");
        let reopen = || {
            fs::rename(self.path(STORE), &outdated)?;
            for entry in outdated.read_dir()? {
                let entry = entry?;
                // The objects of the bucket are all in subdirectories.
                if !entry.file_type()?.is_dir() {
                    fs::remove_file(entry.path())?;
                }
            }
            fs::rename(&outdated, self.path(UNFINISHED))
        };
        self.retain(&[STORE])?;
        reopen().map_err(at_path(&self.directory))
    }

    /// Removes all entries but the named ones and the lock.
    fn retain(&self, names: &[&str]) -> Result {
        for entry in self
            .directory
            .read_dir()
            .map_err(at_path(&self.directory))?
        {
            let path = entry?.path();
            if names.iter().chain(&[LOCK]).any(|name| path.ends_with(name)) {
                continue;
            }
            if path.is_dir() {
                fs::remove_dir_all(&path).map_err(at_path(&path))?;
            } else {
                fs::remove_file(&path).map_err(at_path(&path))?;
            }
        }
        Ok(())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // Failures are ignored, because the next restore removes the rest.
        if self.retain(&[STORE, UNFINISHED]).is_err() {
            return;
        }
        let has_download = self.path(STORE).exists() || self.path(UNFINISHED).exists();
        if !has_download && fs::remove_file(self.path(LOCK)).is_ok() {
            let _ = fs::remove_dir(&self.directory);
        }
    }
}
