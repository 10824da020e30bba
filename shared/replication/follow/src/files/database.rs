//! The header and the locks of the application's database file.

use std::ops::Range;
use std::path::Path;

use maniac_disk::Disk;
use maniac_disk::os::{LockMode, Os};

use crate::error::{FollowError, Result};
use crate::files::app_file::{AppFile, FileRole, u32_at, with_suffix};

const PENDING_BYTE: u64 = 1 << 30;
/// Readers share these bytes, and a writer locks them exclusively before it changes the file.
const SHARED: Range<u64> = PENDING_BYTE + 2..PENDING_BYTE + 512;
const MAGIC: &[u8] = b"SQLite format 3\0";
/// The header, and the type of the b-tree page that follows it.
pub(crate) const HEADER_BYTES: usize = 101;

/// Byte offsets in page 1 (<https://sqlite.org/fileformat.html#the_database_header>).
mod offset {
    pub(super) const PAGE_SIZE: usize = 16;
    pub(super) const READ_VERSION: usize = 19;
    pub(super) const RESERVED_BYTES: usize = 20;
    pub(super) const CHANGE_COUNTER: usize = 24;
    pub(super) const PAGE_COUNT: usize = 28;
    pub(super) const FIRST_TRUNK: usize = 32;
    pub(super) const SCHEMA_FORMAT: usize = 44;
    pub(super) const TEXT_ENCODING: usize = 56;
    /// The value of the change counter for which the page count is valid.
    pub(super) const VERSION_VALID_FOR: usize = 92;
    pub(super) const PAGE_TYPE: usize = 100;
}

const MIN_PAGE_SIZE: usize = 512;
/// This size does not fit into the header's two bytes, which hold 1 instead.
const MAX_PAGE_SIZE: usize = 1 << 16;
const READ_VERSION_ROLLBACK: u8 = 1;
const READ_VERSION_WAL: u8 = 2;
const MAX_SCHEMA_FORMAT: u32 = 4;
const MAX_TEXT_ENCODING: u32 = 3;
const INTERIOR_TABLE_PAGE: u8 = 5;
const LEAF_TABLE_PAGE: u8 = 13;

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
        let page_size =
            match u16::from_be_bytes([bytes[offset::PAGE_SIZE], bytes[offset::PAGE_SIZE + 1]]) {
                1 => MAX_PAGE_SIZE,
                size => usize::from(size),
            };
        let read_version = bytes[offset::READ_VERSION];
        let schema_format = u32_at(bytes, offset::SCHEMA_FORMAT);
        let encoding = u32_at(bytes, offset::TEXT_ENCODING);
        let page_type = bytes[offset::PAGE_TYPE];

        if !bytes.starts_with(MAGIC) || !page_size.is_power_of_two() || page_size < MIN_PAGE_SIZE {
            return Err(
                "it is not an SQLite database, or it is encrypted, for example by SQLCipher",
            );
        }
        if !matches!(read_version, READ_VERSION_ROLLBACK | READ_VERSION_WAL) {
            return Err(
                "it has neither a rollback journal nor SQLite's WAL, as with wal2 or Turso's MVCC mode",
            );
        }
        if schema_format > MAX_SCHEMA_FORMAT
            || encoding > MAX_TEXT_ENCODING
            || !matches!(page_type, INTERIOR_TABLE_PAGE | LEAF_TABLE_PAGE)
        {
            return Err(
                "its first page is corrupt, or encrypted after a plaintext header, for example by SQLCipher",
            );
        }

        let change_counter = u32_at(bytes, offset::CHANGE_COUNTER);
        let page_count = u32_at(bytes, offset::PAGE_COUNT);
        let is_page_count_valid =
            page_count > 0 && change_counter == u32_at(bytes, offset::VERSION_VALID_FOR);
        Ok(DatabaseHeader {
            page_size,
            usable_size: page_size - usize::from(bytes[offset::RESERVED_BYTES]),
            is_wal: read_version == READ_VERSION_WAL,
            change_counter,
            page_count: is_page_count_valid.then_some(page_count),
            first_trunk: u32_at(bytes, offset::FIRST_TRUNK),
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
            // The file may be in the middle of a replacement, so this is not a permanent error.
            path: path.to_owned(),
            reason: "it does not exist any more",
        };
        Ok(DatabaseFile {
            file: AppFile::open(path, FileRole::Database)?.ok_or_else(missing)?,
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
        // A transaction that creates a database may write other pages before page 1, so report an
        // empty header as busy while it runs.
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

    /// Returns the application's lock. The VFS `unix-dotfile` and node-sqlite3-wasm lock by
    /// creating a directory. That does not distinguish readers from writers, so it counts as
    /// exclusive.
    pub(crate) fn lock(&self) -> Result<Option<LockMode>> {
        if let Some(mode) = self.file.other_lock(SHARED)? {
            return Ok(Some(mode));
        }
        let has_lock_directory = Os
            .stat(&with_suffix(&self.file.path, ".lock"))
            .is_ok_and(|stat| stat.is_directory);
        Ok(has_lock_directory.then_some(LockMode::Exclusive))
    }
}

/// Fails if the file has writers that do not use SQLite's protocol.
pub(crate) fn check_writers(path: &Path) -> Result<()> {
    let reason =
        "it has a -tshm file, so Turso coordinates its writers, and does not use SQLite's locks";
    if Os.stat(&with_suffix(path, "-tshm")).is_ok() {
        return Err(FollowError::refused(path, reason));
    }
    Ok(())
}
