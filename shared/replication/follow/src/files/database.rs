//! The header and the locks of the application's database file.

use std::ops::Range;
use std::path::Path;

use maniac_disk::Disk;
use maniac_disk::os::{LockMode, Os};

use crate::error::{FollowError, Result};
use crate::files::app_file::{AppFile, Role, u32_at, with_suffix};

const PENDING_BYTE: u64 = 1 << 30;
/// Readers share these bytes, and a writer locks them exclusively before it changes the file.
const SHARED: Range<u64> = PENDING_BYTE + 2..PENDING_BYTE + 512;
const MAGIC: &[u8] = b"SQLite format 3\0";
/// The header, and the type of the b-tree page that follows it.
pub(crate) const HEADER_BYTES: usize = 101;

pub(crate) const INCOMPLETE: &str =
    "it is shorter than its header says, like a copy that is not finished";

/// The fields of the database header that a capture needs.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct DatabaseHeader {
    pub page_size: usize,
    /// The bytes of a page before those that are reserved for extensions.
    pub usable_size: usize,
    pub is_wal: bool,
    pub change_counter: u32,
    /// `None` if the file was last written by a release that did not maintain the field.
    pub page_count: Option<u32>,
    /// The first trunk page of the freelist, or 0.
    pub first_trunk: u32,
}

impl DatabaseHeader {
    /// Parses the first [`HEADER_BYTES`] of page 1, or returns the reason for refusing the file.
    pub(crate) fn parse(bytes: &[u8]) -> std::result::Result<DatabaseHeader, &'static str> {
        let page_size = match u16::from_be_bytes([bytes[16], bytes[17]]) {
            1 => 1 << 16,
            size => usize::from(size),
        };
        let schema_format = u32_at(bytes, 44);
        let encoding = u32_at(bytes, 56);
        let page_type = bytes[100];
        if !bytes.starts_with(MAGIC) || !page_size.is_power_of_two() || page_size < 512 {
            return Err(
                "it is not an SQLite database, or it is encrypted, for example by SQLCipher",
            );
        } else if !matches!(bytes[19], 1 | 2) {
            return Err(
                "it has neither a rollback journal nor SQLite's WAL, as with wal2 or Turso's MVCC mode",
            );
        } else if schema_format > 4 || encoding > 3 || !matches!(page_type, 5 | 13) {
            return Err(
                "its first page is corrupt, or encrypted after a plaintext header, for example by SQLCipher",
            );
        }
        let change_counter = u32_at(bytes, 24);
        let page_count = u32_at(bytes, 28);
        Ok(DatabaseHeader {
            page_size,
            usable_size: page_size - usize::from(bytes[20]),
            is_wal: bytes[19] == 2,
            change_counter,
            page_count: (page_count > 0 && change_counter == u32_at(bytes, 92))
                .then_some(page_count),
            first_trunk: u32_at(bytes, 32),
        })
    }

    /// Returns the byte offset of a page in the file.
    pub(crate) fn offset(&self, page: u32) -> u64 {
        u64::from(page - 1) * self.page_size as u64
    }
}

/// The application's database file. The capture queries its locks, and never takes one.
pub(crate) struct DatabaseFile {
    pub file: AppFile,
}

impl DatabaseFile {
    pub(crate) fn open(path: &Path) -> Result<DatabaseFile> {
        check_writers(path)?;
        let missing = || FollowError::Busy {
            path: path.to_owned(),
            reason: "it does not exist any more",
        };
        Ok(DatabaseFile {
            file: AppFile::open(path, Role::Database)?.ok_or_else(missing)?,
        })
    }

    pub(crate) fn busy(&self, reason: &'static str) -> FollowError {
        FollowError::Busy {
            path: self.file.path.clone(),
            reason,
        }
    }

    /// Returns `None` for an empty file.
    pub(crate) fn header(&self) -> Result<Option<DatabaseHeader>> {
        let mut bytes = [0; HEADER_BYTES];
        if self.file.read(&mut bytes, 0)? == 0 {
            return Ok(None);
        }
        // A transaction that creates a database may write other pages before page 1.
        if bytes == [0; HEADER_BYTES] && self.lock()? == Some(LockMode::Exclusive) {
            return Err(self.busy("the transaction that creates it has not ended"));
        }
        DatabaseHeader::parse(&bytes)
            .map(Some)
            .map_err(|reason| FollowError::refused(&self.file.path, reason))
    }

    /// Returns the length of the file in whole pages.
    pub(crate) fn stored_pages(&self, page_size: usize) -> Result<u32> {
        Ok(u32::try_from(self.file.stat()?.length / page_size as u64).unwrap_or(u32::MAX))
    }

    /// Returns the application's lock. The VFS `unix-dotfile` and node-sqlite3-wasm lock by creating
    /// a directory, which does not distinguish readers from writers.
    pub(crate) fn lock(&self) -> Result<Option<LockMode>> {
        let has_directory = || {
            Os.stat(&with_suffix(&self.file.path, ".lock"))
                .is_ok_and(|stat| stat.is_directory)
        };
        Ok(self
            .file
            .other_lock(SHARED)?
            .or_else(|| has_directory().then_some(LockMode::Exclusive)))
    }
}

/// Fails if the file has writers that do not use SQLite's protocol.
pub(crate) fn check_writers(path: &Path) -> Result<()> {
    let reason =
        "it has a -tshm file, so Turso coordinates its writers, and does not use SQLite's locks";
    Os.stat(&with_suffix(path, "-tshm"))
        .map_or(Ok(()), |_| Err(FollowError::refused(path, reason)))
}
