//! Keeps a store as private as the plain file whose content it has.

use std::path::Path;

use maniac_base::Version;
use maniac_disk::Access;
use maniac_disk::os::{hand_over, limit_by_directories, restrict};
use maniac_log::Log;

use crate::error::StoreError;

/// Reads and restricts the permissions of a store, which are those of its directory.
pub struct Permissions<'a> {
    log: &'a Log,
}

impl<'a> Permissions<'a> {
    pub(crate) fn new(log: &'a Log) -> Self {
        Permissions { log }
    }

    /// Returns the owner and the mode of the store's directory.
    ///
    /// # Errors
    /// `Log` if the directory cannot be examined.
    pub fn access(&self) -> Result<Access, StoreError> {
        let path = self.log.path();
        let stat = self
            .log
            .disk()
            .stat(path)
            .map_err(StoreError::io(path, "look at"))?;
        Ok(stat.access)
    }

    /// Closes the store to all but its owner, if it is open to every user. A directory that only a
    /// group shares keeps its mode.
    ///
    /// # Errors
    /// `Log` if this process cannot change the directory's mode.
    pub fn make_private(&self) -> Result<(), StoreError> {
        let access = self.access()?;
        if !access.is_public() {
            return Ok(());
        }
        let path = self.log.path();
        restrict(path, access.private()).map_err(StoreError::io(path, "restrict"))
    }

    /// Closes the store to the users who cannot read `file`, which has `access`. Root also gives an
    /// empty store to the file's owner, if it is beside the file or in a directory of that owner.
    ///
    /// # Errors
    /// `Log` if the store is open to such users, and this process cannot change that.
    pub fn restrict_to(&self, file: &Path, access: Access) -> Result<(), StoreError> {
        let disk = self.log.disk();
        let path = self.log.path();
        // The directories above the file may exclude users whom its own mode would admit.
        let access = limit_by_directories(access, file, path);
        restrict(path, access).map_err(StoreError::io(path, "restrict"))?;
        // A link that the owner has made may have led to any other directory, so hand the store
        // over only if its parent has the file or belongs to the owner.
        let is_owners = |parent: &Path| {
            disk.resolve(file)
                .is_ok_and(|file| file.parent() == Some(parent))
                || disk
                    .stat(parent)
                    .is_ok_and(|stat| stat.access.user == access.user)
        };
        if self.log.visible() == Version(0) && path.parent().is_some_and(is_owners) {
            hand_over(path, access).map_err(StoreError::io(path, "change the owner of"))?;
        }
        Ok(())
    }
}
