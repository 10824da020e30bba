//! The application's files, and the header and locks of its database file.

use std::io::ErrorKind::NotFound;
use std::ops::Range;
use std::path::{Path, PathBuf};

use maniac_disk::os::{ForeignFile, LockMode, Os};
use maniac_disk::{Disk, Stat};

use crate::error::{FollowError, Result};

const PENDING_BYTE: u64 = 1 << 30;
const PENDING: Range<u64> = PENDING_BYTE..PENDING_BYTE + 1;
const RESERVED: Range<u64> = PENDING_BYTE + 1..PENDING_BYTE + 2;
const SHARED: Range<u64> = PENDING_BYTE + 2..PENDING_BYTE + 512;

const MAGIC: &[u8] = b"SQLite format 3\0";
const LOCKED: &str = "a process keeps it locked exclusively, as PRAGMA locking_mode = EXCLUSIVE and Turso do. Use the \
                      normal locking mode";

/// One of the application's files, with the path by which it was opened.
pub struct AppFile {
    pub path: PathBuf,
    file: ForeignFile,
    identity: (u64, u64),
}

impl AppFile {
    /// Returns `None` if the file does not exist.
    pub fn open(path: PathBuf) -> Result<Option<AppFile>> {
        match ForeignFile::open(&path).and_then(|file| Ok((file.stat()?.identity, file))) {
            Ok((identity, file)) => Ok(Some(AppFile { path, file, identity })),
            Err(error) if error.kind() == NotFound => Ok(None),
            Err(error) => Err(FollowError::io(&path, "open")(error)),
        }
    }

    /// Returns false if the file has been deleted or replaced.
    pub fn is_in_place(&self) -> bool {
        Os.stat(&self.path).is_ok_and(|stat| stat.identity == self.identity)
    }

    pub fn stat(&self) -> Result<Stat> {
        self.file.stat().map_err(FollowError::io(&self.path, "examine"))
    }

    /// Reads until `buffer` is full or the file ends, and returns the number of bytes.
    pub fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        self.file.read(buffer, offset).map_err(FollowError::io(&self.path, "read"))
    }

    /// Returns `None` if the file ends before the last byte.
    pub fn read_array<const N: usize>(&self, offset: u64) -> Result<Option<[u8; N]>> {
        let mut bytes = [0; N];
        Ok((self.read(&mut bytes, offset)? == N).then_some(bytes))
    }

    pub fn try_share(&self, bytes: Range<u64>) -> Result<bool> {
        self.file.try_share(bytes).map_err(FollowError::io(&self.path, "lock"))
    }

    pub fn unlock(&self, bytes: Range<u64>) -> Result<()> {
        self.file.unlock(bytes).map_err(FollowError::io(&self.path, "unlock"))
    }

    pub fn other_lock(&self, bytes: Range<u64>) -> Result<Option<LockMode>> {
        self.file.other_lock(bytes).map_err(FollowError::io(&self.path, "query the locks of"))
    }
}

/// The fields of the database header that a follower needs.
#[derive(Clone, Copy, PartialEq)]
pub struct DatabaseHeader {
    pub page_size: usize,
    pub is_wal: bool,
    pub change_counter: u32,
    /// `None` if the file was last written by a release that did not maintain the field.
    page_count: Option<u32>,
}

/// Returns the big-endian integer at an offset.
pub fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// Returns the path of a file that SQLite keeps beside a database, such as `-wal`.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The application's database file.
pub struct DatabaseFile {
    pub file: AppFile,
}

impl DatabaseFile {
    pub fn open(path: &Path) -> Result<DatabaseFile> {
        if Os.stat(&with_suffix(path, "-tshm")).is_ok() {
            let reason = "it has a -tshm file, so Turso coordinates its writers, and does not use SQLite's locks";
            return Err(FollowError::refused(path, reason));
        }
        let missing = || FollowError::Busy { path: path.to_owned(), reason: "it does not exist any more" };
        Ok(DatabaseFile { file: AppFile::open(path.to_owned())?.ok_or_else(missing)? })
    }

    pub fn sibling(&self, suffix: &str) -> PathBuf {
        with_suffix(&self.file.path, suffix)
    }

    pub fn busy(&self, reason: &'static str) -> FollowError {
        FollowError::Busy { path: self.file.path.clone(), reason }
    }

    /// Returns `None` for an empty file.
    pub fn header(&self) -> Result<Option<DatabaseHeader>> {
        let mut bytes = [0; 100];
        let length = self.file.read(&mut bytes, 0)?;
        let refuse = |reason: &str| Err(FollowError::refused(&self.file.path, reason));
        let page_size = match u16::from_be_bytes([bytes[16], bytes[17]]) {
            1 => 1 << 16,
            size => usize::from(size),
        };
        if length == 0 {
            return Ok(None);
        } else if !bytes.starts_with(MAGIC) || !page_size.is_power_of_two() || page_size < 512 {
            // A transaction that creates a database may write other pages before page 1.
            self.check_not_locked()?;
            return refuse("it is not an SQLite database, or it is encrypted, for example by SQLCipher");
        } else if !matches!(bytes[19], 1 | 2) {
            return refuse("it has neither a rollback journal nor SQLite's WAL, as with wal2 or Turso's MVCC mode");
        }
        let (change_counter, page_count) = (u32_at(&bytes, 24), u32_at(&bytes, 28));
        Ok(Some(DatabaseHeader {
            page_size,
            // SQLite uses an existing WAL whatever the header says.
            is_wal: bytes[19] == 2 || Os.stat(&self.sibling("-wal")).is_ok_and(|wal| wal.length > 0),
            change_counter,
            page_count: (page_count > 0 && change_counter == u32_at(&bytes, 92)).then_some(page_count),
        }))
    }

    /// Returns the size of the database in pages, for a file whose WAL has no transaction.
    pub fn page_count(&self) -> Result<u32> {
        let incomplete = || self.busy("it is shorter than its header says, like a copy that is not finished");
        let header = self.header()?.ok_or_else(incomplete)?;
        let stored = u32::try_from(self.file.stat()?.length / header.page_size as u64).unwrap_or(u32::MAX);
        Some(header.page_count.unwrap_or(stored)).filter(|pages| (1..=stored).contains(pages)).ok_or_else(incomplete)
    }

    /// Takes SQLite's SHARED lock, as every connection in WAL mode does. It keeps the application's
    /// last connection from deleting the WAL.
    pub fn lock_shared(&self) -> Result<()> {
        self.check_not_locked()?;
        if self.file.try_share(SHARED)? { Ok(()) } else { Err(self.busy(LOCKED)) }
    }

    /// Fails if a writer with a rollback journal is changing the file, or has left it half changed.
    pub fn check_not_written(&self) -> Result<()> {
        self.check_not_locked()?;
        let journal = AppFile::open(self.sibling("-journal"))?;
        let first_byte = journal.map(|journal| journal.read_array(0)).transpose()?.flatten();
        match first_byte.is_some_and(|[byte]| byte != 0) && self.file.other_lock(RESERVED)?.is_none() {
            true => {
                Err(self.busy("a crashed transaction has left a hot journal. Read the file with SQLite to roll back"))
            }
            false => Ok(()),
        }
    }

    fn check_not_locked(&self) -> Result<()> {
        let locks = [self.file.other_lock(PENDING)?, self.file.other_lock(SHARED)?];
        if locks.contains(&Some(LockMode::Exclusive)) { Err(self.busy(LOCKED)) } else { Ok(()) }
    }
}
