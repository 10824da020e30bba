//! The permissions of a `file://` bucket, which `object_store` does not manage.

use std::path::Path;

use maniac_base::Kind;
use maniac_disk::os::{Os, access_for_copy, inherit_owner, is_exposed, restrict};
use maniac_disk::{Access, Disk};

use crate::client::location::folder_url;
use crate::error::RemoteError;
use crate::format::{ROOT_NAME, is_collectable};

/// The names in a backup's or an origin's folder. `object_store` appends `#N` while it writes.
const NAMES: [&str; 14] = [
    "root",
    "acknowledged",
    "lock",
    "lease",
    "probe",
    "aside",
    "log",
    "catalog",
    "chunks",
    "index",
    "archive",
    "commits",
    "parts",
    "lost+found",
];

/// The directory of a `file://` URL, which serves as a bucket.
#[derive(Clone, Copy)]
pub struct Folder<'a>(pub(crate) &'a Path);

impl Folder<'_> {
    /// Gives a new or empty folder the owner and the readers of the store in the directory `store`.
    ///
    /// # Errors
    /// `Storage` if the folder cannot be created, or stays open to other users.
    pub fn create_for(self, store: &Path) -> Result<(), RemoteError> {
        let access = self.access_from(store)?;
        let parent = self.0.parent().unwrap_or(self.0);
        let is_new = Os.stat(self.0).is_err();
        create_durably(parent)?;
        Os.create_directory_for(self.0, access)
            .map_err(folder_error(self.0, "creating the folder"))?;
        if is_new {
            Os.sync_directory(parent)
                .map_err(folder_error(parent, "fsync"))?;
        }
        Ok(())
    }

    /// Closes the folder to the users who cannot read the store in the directory `store`.
    ///
    /// # Errors
    /// `Storage` if that is necessary, and the folder belongs to another user or has other content.
    pub fn restrict_to(self, store: &Path) -> Result<(), RemoteError> {
        let access = self.access_from(store)?;
        create_durably(self.0)?;
        // No other user has access that the store would deny.
        if !is_exposed(self.0, access).map_err(folder_error(self.0, "reading the mode"))? {
            return Ok(());
        }
        // Do not change the mode of a directory that also holds files of other programs.
        let is_ours =
            |name: &str| NAMES.contains(&name.split_once('#').map_or(name, |(name, _)| name));
        let names = Os.list(self.0).map_err(folder_error(self.0, "listing"))?;
        let restricted = match names
            .iter()
            .find(|name| !name.to_str().is_some_and(is_ours))
        {
            Some(name) => Err(std::io::Error::other(format!(
                "users who cannot read the database could read this copy, and the folder also holds {}. Choose a new \
                 folder, or run chmod go= on this one",
                name.display()
            ))),
            None => restrict(self.0, access),
        };
        restricted.map_err(folder_error(self.0, "restricting the folder"))
    }

    /// Runs `write`, which creates an object. If this process is root, the object and its
    /// directories get the folder's owner.
    pub(crate) fn write<T>(
        self,
        name: &str,
        write: impl FnOnce() -> Result<T, RemoteError>,
    ) -> Result<T, RemoteError> {
        let path = self.0.join(name);
        if let Some(parent) = path.parent() {
            create_durably(parent)?;
        }
        let written = write();
        // A failed write may still have taken effect, so change the owner in either case.
        inherit_owner(&path).map_err(folder_error(&path, "changing the owner"))?;
        written
    }

    /// Removes the files of killed uploads, which a listing omits. The caller holds the upload
    /// lock.
    pub(crate) fn remove_unfinished(self) -> Result<(), RemoteError> {
        let mut folders = vec![String::new()];
        while let Some(folder) = folders.pop() {
            let directory = self.0.join(&folder);
            for name in Os
                .list(&directory)
                .map_err(folder_error(&directory, "listing"))?
            {
                let path = directory.join(&name);
                let name = format!("{folder}{}", name.display());
                // `object_store` writes to `NAME#N`, and renames that file when it is complete.
                if name
                    .split_once('#')
                    .is_some_and(|(name, _)| name == ROOT_NAME || is_collectable(name))
                {
                    Os.remove(&path).map_err(folder_error(&path, "deleting"))?;
                } else if (folder == "log/" || name == "log" || name == "chunks")
                    && Os.stat(&path).is_ok_and(|stat| stat.is_directory)
                {
                    folders.push(name + "/");
                }
            }
        }
        Ok(())
    }

    fn access_from(self, store: &Path) -> Result<Access, RemoteError> {
        access_for_copy(store, self.0).map_err(folder_error(store, "reading the mode"))
    }
}

fn folder_error(path: &Path, action: &str) -> impl FnOnce(std::io::Error) -> RemoteError {
    move |error| RemoteError::storage(&folder_url(path), action, Kind::Unavailable, error)
}

/// Creates a directory and its missing ancestors.
fn create_durably(path: &Path) -> Result<(), RemoteError> {
    if Os.stat(path).is_ok() {
        return Ok(());
    }
    let Some(parent) = path.parent() else {
        return Ok(());
    };
    create_durably(parent)?;
    let creation_error = || folder_error(path, "creating the folder");
    Os.create_directories(path).map_err(creation_error())?;
    Os.sync_directory(parent).map_err(creation_error())
}
