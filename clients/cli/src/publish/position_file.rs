//! The hidden file that keeps a file sink's lock and position while the sink is rotated.

use std::ffi::OsString;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{BufRead, BufReader, Seek};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use maniac_base::Kind;

use crate::failure::{Failure, Result, at_path};

/// The record of a file sink. It outlasts a rotation, in which another program renames or deletes
/// the sink's file.
///
/// Its first line has the publisher's name, a space and the position. The line is overwritten in
/// place, so that a full disk does not prevent that.
pub(crate) struct PositionFile {
    file: File,
    pub path: PathBuf,
}

/// Excludes other publishers of `sink` until the file is closed.
pub(crate) fn lock(file: &File, sink: &Path) -> Result {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(Failure::new(
            Kind::Busy,
            format!("another publisher is writing to {}", sink.display()),
        )),
        Err(TryLockError::Error(error)) => Err(at_path(sink)(error)),
        Ok(()) => Ok(()),
    }
}

/// Returns false if the file has been renamed or deleted.
pub(crate) fn is_at(file: &File, path: &Path) -> bool {
    match (file.metadata(), path.metadata()) {
        (Ok(opened), Ok(named)) => opened.dev() == named.dev() && opened.ino() == named.ino(),
        _ => false,
    }
}

impl PositionFile {
    /// Creates or opens the file beside `sink`, and locks it.
    pub(crate) fn open(sink: &Path) -> Result<PositionFile> {
        let name = [
            ".".as_ref(),
            sink.file_name().unwrap_or_default(),
            ".position".as_ref(),
        ];
        let path = sink.with_file_name(OsString::from_iter(name));
        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW);
        let file = options.open(&path).map_err(at_path(&path))?;
        lock(&file, sink)?;
        Ok(PositionFile { file, path })
    }

    /// Returns true if the open file still has its name.
    pub(crate) fn exists(&self) -> bool {
        is_at(&self.file, &self.path)
    }

    /// Returns the position, unless it is that of another name.
    pub(crate) fn read(&self, name: &str) -> Result<Option<String>> {
        let mut file = &self.file;
        let mut line = String::new();
        file.rewind().map_err(at_path(&self.path))?;
        BufReader::new(file)
            .read_line(&mut line)
            .map_err(at_path(&self.path))?;
        Ok(match line.trim_end().split_once(' ') {
            Some((recorded_name, position)) if recorded_name == name => Some(position.to_owned()),
            _ => None,
        })
    }

    /// An empty `position` stands for none.
    pub(crate) fn write(&self, name: &str, position: &str) -> Result {
        self.file
            .write_all_at(format!("{name} {position}\n").as_bytes(), 0)
            .map_err(at_path(&self.path))
    }
}
