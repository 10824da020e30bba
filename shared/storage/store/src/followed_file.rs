//! The file `SOURCE`, which names the plain SQLite file that the main branch follows.

use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};

use maniac_chunk::{Compression, Method};
use maniac_disk::os::path_from_bytes;
use maniac_disk::{read_whole, replace_whole};
use maniac_log::Log;

use crate::error::StoreError;
use crate::index::Index;

pub(crate) const NAME: &str = "SOURCE";
const MAX_PATH_BYTES: u64 = 1 << 16;
const UNDONE: &str = "UNDONE";
const MAX_UNDONE_BYTES: u64 = 1 << 30;

/// Reads and sets the *followed file*: the plain SQLite file whose transactions the store records,
/// while an application keeps using it.
///
/// While a store has one, only the task that records them, the *capture*, writes to `main`.
pub struct FollowedFile<'a> {
    log: &'a Log,
}

impl<'a> FollowedFile<'a> {
    pub(crate) fn new(log: &'a Log) -> Self {
        FollowedFile { log }
    }

    /// Returns the absolute path of the followed file, if there is one.
    ///
    /// # Errors
    /// `Log` if the setting cannot be read.
    pub fn path(&self) -> Result<Option<PathBuf>, StoreError> {
        let setting = self.log.path().join(NAME);
        match read_whole(&**self.log.disk(), &setting, MAX_PATH_BYTES) {
            Ok(bytes) => Ok(Some(path_from_bytes(&bytes).to_owned())),
            Err(error) if error.kind() == NotFound => Ok(None),
            Err(error) => Err(StoreError::io(&setting, "read")(error)),
        }
    }

    /// Durably sets or clears the followed file.
    ///
    /// # Errors
    /// `Log` if the setting cannot be written.
    pub fn set_path(&self, path: Option<&Path>) -> Result<(), StoreError> {
        let disk = &**self.log.disk();
        let setting = self.log.path().join(NAME);
        let changed = match path {
            Some(path) => replace_whole(disk, &setting, |file| {
                file.write_all_at(path.as_os_str().as_encoded_bytes(), 0)?;
                file.sync_data()
            }),
            None => match disk.remove(&setting) {
                Err(error) if error.kind() == NotFound => Ok(()),
                removed => removed,
            },
        };
        changed.map_err(StoreError::io(&setting, "write"))?;
        disk.sync_directory(self.log.path())
            .map_err(StoreError::io(&setting, "write"))
    }

    /// Returns the lines that list the undos and merges which were applied to the file.
    ///
    /// # Errors
    /// `Log` if the list cannot be read.
    pub fn undone(&self) -> Result<String, StoreError> {
        let list = self.log.path().join(UNDONE);
        match read_whole(&**self.log.disk(), &list, MAX_UNDONE_BYTES) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) if error.kind() == NotFound => Ok(String::new()),
            Err(error) => Err(StoreError::io(&list, "read")(error)),
        }
    }

    /// Durably replaces the lines of [`FollowedFile::undone`].
    ///
    /// # Errors
    /// `Log` if the list cannot be written.
    pub fn set_undone(&self, lines: &str) -> Result<(), StoreError> {
        let disk = &**self.log.disk();
        let list = self.log.path().join(UNDONE);
        let replaced = replace_whole(disk, &list, |file| {
            file.write_all_at(lines.as_bytes(), 0)?;
            file.sync_data()
        });
        replaced.map_err(StoreError::io(&list, "write"))?;
        disk.sync_directory(self.log.path())
            .map_err(StoreError::io(&list, "write"))
    }
}

/// Returns the compression of new packs. No application reads the store of a followed file, so its
/// default is Zstandard. The first checkpoint records the default as the setting.
pub(crate) fn effective_compression(log: &Log, index: &Index) -> Compression {
    if let Some(compression) = index.compression() {
        return compression;
    }
    let is_followed = log.disk().stat(&log.path().join(NAME)).is_ok();
    Compression::new(if is_followed {
        Method::Zstd
    } else {
        Method::None
    })
}
