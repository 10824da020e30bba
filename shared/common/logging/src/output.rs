//! Writes the lines of the log to a file or to standard error.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use maniac_disk::os::duplicate_stderr;

/// The destination of the log. It keeps a descriptor, which works after the host has dropped its
/// privileges. A daemon may close that descriptor and reuse its number, so each write checks it.
pub(crate) struct Output {
    /// `None` stands for standard error.
    path: Option<PathBuf>,
    file: File,
    /// The device and the inode of the file.
    identity: (u64, u64),
}

/// Opens the file at `path` for appending, or standard error if there is no path.
fn open(path: Option<&Path>) -> io::Result<File> {
    match path {
        Some(path) => File::options().append(true).create(true).open(path),
        None => duplicate_stderr(),
    }
}

fn identity(file: &File) -> io::Result<(u64, u64)> {
    maniac_disk::File::stat(file).map(|stat| stat.identity)
}

impl Output {
    /// Opens the file at `path` for appending, or standard error if there is no path.
    pub(crate) fn open(path: Option<&Path>) -> io::Result<Output> {
        let file = open(path)?;
        // A daemon also changes its working directory, so keep the absolute path.
        Ok(Output {
            path: path.map(std::path::absolute).transpose()?,
            identity: identity(&file)?,
            file,
        })
    }

    /// Writes a line. If the descriptor no longer belongs to the destination, opens that again.
    pub(crate) fn write(&self, line: &str) -> io::Result<()> {
        match identity(&self.file) {
            Ok(identity) if identity == self.identity => (&self.file).write_all(line.as_bytes()),
            _ => open(self.path.as_deref())?.write_all(line.as_bytes()),
        }
    }
}
