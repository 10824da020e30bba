//! A file that appears under its name only when it is complete.

use std::io;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use super::permissions::{assign, parent_of};
use super::process::avoid_standard_streams;
use crate::Access;

/// A private temporary file beside its final path. Dropping it removes the file.
pub struct NewFile {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl NewFile {
    /// Creates the temporary file.
    ///
    /// # Errors
    /// Fails if the directory of `path` is missing or read-only.
    pub fn begin(path: &Path) -> io::Result<NewFile> {
        let temporary = tempfile::Builder::new()
            .prefix(".maniac-")
            .suffix(".partial")
            .tempfile_in(parent_of(path))?;
        let (file, name) = temporary.into_parts();
        Ok(NewFile {
            temporary: NamedTempFile::from_parts(avoid_standard_streams(file)?, name),
            path: path.to_owned(),
        })
    }

    /// Returns the file, for writing.
    pub fn file(&self) -> &dyn crate::File {
        self.temporary.as_file()
    }

    /// Gives the file its name, the mode of `source`, and where permitted its group and owner. The
    /// file is durable on return.
    ///
    /// # Errors
    /// `AlreadyExists` if the name is taken, or another error of the operating system.
    pub fn finish(self, source: Access) -> io::Result<()> {
        // `assign` gives the file the mode of `source`, and where permitted its group and owner.
        assign(self.temporary.as_file(), source)?;
        self.temporary.as_file().sync_all()?;
        // Close the file before it gets its name. Closing it later would release the locks of an
        // SQLite connection in this process.
        self.temporary
            .into_temp_path()
            .persist_noclobber(&self.path)?;
        std::fs::File::open(parent_of(&self.path))?.sync_all()
    }
}
