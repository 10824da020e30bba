//! Read-only handles of the application's files.

use std::io::ErrorKind::NotFound;
use std::ops::Range;
use std::path::{Path, PathBuf};

use maniac_disk::os::{ForeignFile, LockMode, Os};
use maniac_disk::{Disk, Stat};

use crate::error::{FollowError, Result};

/// The files of one SQLite database. Its WAL and its journal are its *logs*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileRole {
    Database,
    Wal,
    /// The WAL index.
    Index,
    Journal,
}

impl FileRole {
    pub(crate) const ALL: [FileRole; 4] = [
        FileRole::Database,
        FileRole::Wal,
        FileRole::Index,
        FileRole::Journal,
    ];

    pub(crate) fn path(self, database: &Path) -> PathBuf {
        let suffix = match self {
            FileRole::Database => "",
            FileRole::Wal => "-wal",
            FileRole::Index => "-shm",
            FileRole::Journal => "-journal",
        };
        with_suffix(database, suffix)
    }
}

/// One of the application's files. It stays readable after it has been deleted.
pub(crate) struct AppFile {
    pub path: PathBuf,
    file: ForeignFile,
    /// The device and the inode.
    identity: (u64, u64),
}

impl AppFile {
    /// Returns `None` if the file does not exist.
    pub(crate) fn open(database: &Path, role: FileRole) -> Result<Option<AppFile>> {
        let path = role.path(database);
        // Closing a file would release the POSIX locks of an SQLite in this process, so the two
        // files that SQLite locks are opened in a way that avoids this.
        let file = match role {
            FileRole::Database | FileRole::Index => ForeignFile::open(&path),
            FileRole::Wal | FileRole::Journal => ForeignFile::open_unlocked(&path),
        };
        match file.and_then(|file| Ok((file.stat()?.identity, file))) {
            Ok((identity, file)) => Ok(Some(AppFile {
                path,
                file,
                identity,
            })),
            Err(error) if error.kind() == NotFound => Ok(None),
            Err(error) => Err(FollowError::io(&path, "open")(error)),
        }
    }

    /// Returns false if the file has been deleted or replaced.
    pub(crate) fn is_in_place(&self) -> bool {
        Os.stat(&self.path)
            .is_ok_and(|stat| stat.identity == self.identity)
    }

    pub(crate) fn stat(&self) -> Result<Stat> {
        self.file
            .stat()
            .map_err(FollowError::io(&self.path, "examine"))
    }

    /// Reads until `buffer` is full or the file ends, and returns the number of bytes.
    pub(crate) fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        self.file
            .read(buffer, offset)
            .map_err(FollowError::io(&self.path, "read"))
    }

    /// Returns `None` if the file ends before the last byte.
    pub(crate) fn read_array<const N: usize>(&self, offset: u64) -> Result<Option<[u8; N]>> {
        let mut bytes = [0; N];
        let length = self.read(&mut bytes, offset)?;
        Ok((length == N).then_some(bytes))
    }

    /// Takes a shared lock on the bytes. Returns false if they are locked exclusively.
    pub(crate) fn try_share(&self, bytes: Range<u64>) -> Result<bool> {
        self.file
            .try_share(bytes)
            .map_err(FollowError::io(&self.path, "lock"))
    }

    pub(crate) fn unlock(&self, bytes: Range<u64>) -> Result<()> {
        self.file
            .unlock(bytes)
            .map_err(FollowError::io(&self.path, "unlock"))
    }

    /// Returns the mode in which another holder has locked any of the bytes.
    pub(crate) fn other_lock(&self, bytes: Range<u64>) -> Result<Option<LockMode>> {
        self.file
            .other_lock(bytes)
            .map_err(FollowError::io(&self.path, "query the locks of"))
    }
}

/// Returns the big-endian integer at an offset.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// Returns the path of a file that SQLite keeps beside a database, such as `-wal`.
pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
