//! Indexes a rollback journal, which may still be growing.
//!
//! ```text
//!   journal  segments, each of which starts at a multiple of the sector size
//!   segment  a header that fills a sector, then records
//!   header   magic (8), record count, checksum nonce, original page count, sector size, page size
//!   record   page number, the page before the transaction, checksum
//! ```
//!
//! The magic and the count are zero until the segment is synced, and its pages are not written
//! before that. A journal that is never synced has one segment, with the count 0xffffffff.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::error::Result;
use crate::files::app_file::{AppFile, u32_at};
use crate::rollback::freelist::parse_trunk;

pub(crate) const MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
const HEADER: usize = 28;
/// The checksum of a record adds every 200th byte of its page to the nonce, from the end.
const CHECKSUM_STEP: usize = 200;
/// The record count of a segment that extends to the end of the file.
const UNKNOWN_COUNT: u32 = u32::MAX;
const SECTOR_SIZES: RangeInclusive<u32> = 32..=1 << 16;
/// The parts of a record before and after its page.
const PAGE_NUMBER_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 4;

/// Byte offsets in a segment's header.
mod at {
    pub(super) const RECORD_COUNT: usize = 8;
    pub(super) const NONCE: usize = 12;
    pub(super) const ORIGINAL_PAGES: usize = 16;
    pub(super) const SECTOR_SIZE: usize = 20;
    pub(super) const PAGE_SIZE: usize = 24;
}

/// The fields of the first header. The nonce is random, so they identify a transaction.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct JournalHeader {
    nonce: u32,
    pub original_pages: u32,
    sector_size: u64,
}

pub(crate) struct JournalFile {
    pub file: AppFile,
    page_size: usize,
    /// `None` until a transaction has written it.
    pub header: Option<JournalHeader>,
    /// The offset of each page's original content.
    images: BTreeMap<u32, u64>,
    /// The transaction may overwrite these without a record. It changes the trunk page of each leaf
    /// that it reuses, so they are the leaves of all records that look like a trunk page.
    pub leaves: BTreeSet<u32>,
    /// The offset of the current segment, and the number of its records that have been read.
    segment: u64,
    records: u32,
    /// A rollback uses the records before this offset.
    synced_end: u64,
}

impl JournalFile {
    pub(crate) fn new(file: AppFile, page_size: usize) -> JournalFile {
        JournalFile {
            file,
            page_size,
            header: None,
            images: BTreeMap::new(),
            leaves: BTreeSet::new(),
            segment: 0,
            records: 0,
            synced_end: 0,
        }
    }

    /// Returns true if the transaction may have written the database.
    pub(crate) fn is_active(&self) -> bool {
        self.synced_end > 0
    }

    pub(crate) fn pages(&self) -> impl Iterator<Item = u32> {
        self.images.keys().copied()
    }

    /// Reads the start of a page's original content. Returns false if the journal does not have it.
    pub(crate) fn read_original(&self, page: u32, out: &mut [u8]) -> Result<bool> {
        match self.images.get(&page) {
            Some(&offset) if offset < self.synced_end => {
                Ok(self.file.read(out, offset)? == out.len())
            }
            _ => Ok(false),
        }
    }

    /// Returns true if the journal names a super-journal, whose deletion commits several databases.
    pub(crate) fn has_super_journal(&self) -> Result<bool> {
        let length = self.file.stat()?.length;
        if !self.is_active() {
            return Ok(false);
        }
        // The name is at the end of the journal, and the magic follows it.
        let last_bytes = self
            .file
            .read_array(length.saturating_sub(MAGIC.len() as u64))?;
        Ok(last_bytes == Some(MAGIC))
    }

    /// Returns false if the transaction has ended by truncating or overwriting the header.
    pub(crate) fn is_unchanged(&self) -> Result<bool> {
        if self.header.is_none() {
            return Ok(true);
        }
        let bytes = self.file.read_array(0)?.unwrap_or_default();
        Ok(self.header == self.parse_header(&bytes))
    }

    /// Returns `None` if the bytes are no header for this database, for example if they are zeroes.
    fn parse_header(&self, bytes: &[u8; HEADER]) -> Option<JournalHeader> {
        let sector_size = u32_at(bytes, at::SECTOR_SIZE);
        if !sector_size.is_power_of_two() || !SECTOR_SIZES.contains(&sector_size) {
            return None;
        }
        if u32_at(bytes, at::PAGE_SIZE) as usize != self.page_size {
            return None;
        }
        Some(JournalHeader {
            nonce: u32_at(bytes, at::NONCE),
            original_pages: u32_at(bytes, at::ORIGINAL_PAGES),
            sector_size: sector_size.into(),
        })
    }

    /// Reads the new records. Returns false if the journal is invalid, or has another transaction.
    pub(crate) fn refresh(&mut self) -> Result<bool> {
        let mut record = vec![0; PAGE_NUMBER_BYTES + self.page_size + CHECKSUM_BYTES];
        while let Some(bytes) = self.file.read_array::<HEADER>(self.segment)? {
            let is_synced = bytes.starts_with(&MAGIC);
            if self.header.is_none() {
                self.header = self.parse_header(&bytes);
            }
            let Some(header) = self.header else {
                // A journal without a header is valid only if it has not been synced yet.
                return Ok(!is_synced);
            };
            // The database is not written before the first sync, so no record is needed yet.
            if self.segment == 0 && !is_synced {
                break;
            }

            // Index the segment's new records, up to the first incomplete or invalid one.
            let count = if is_synced {
                u32_at(&bytes, at::RECORD_COUNT)
            } else {
                UNKNOWN_COUNT
            };
            let nonce = u32_at(&bytes, at::NONCE);
            let mut offset =
                self.segment + header.sector_size + u64::from(self.records) * record.len() as u64;
            while self.records < count
                && self.file.read(&mut record, offset)? == record.len()
                && self.add(&record, offset, nonce, header.original_pages)
            {
                self.records += 1;
                offset += record.len() as u64;
            }
            if is_synced {
                self.synced_end = offset;
            }

            // Another segment can follow only one that is complete.
            if count == UNKNOWN_COUNT {
                break;
            }
            if self.records != count {
                // The header promises records that are missing or invalid.
                return Ok(false);
            }
            self.segment = offset.next_multiple_of(header.sector_size);
            self.records = 0;
        }
        self.is_unchanged()
    }

    /// Indexes the record at `offset`. Returns false if it is invalid.
    fn add(&mut self, record: &[u8], offset: u64, nonce: u32, original_pages: u32) -> bool {
        let no = u32_at(record, 0);
        let page = &record[PAGE_NUMBER_BYTES..][..self.page_size];
        let samples = page
            .iter()
            .rev()
            .skip(CHECKSUM_STEP - 1)
            .step_by(CHECKSUM_STEP);
        let sum = samples.fold(nonce, |sum, byte| sum.wrapping_add((*byte).into()));
        if no == 0 || sum != u32_at(record, PAGE_NUMBER_BYTES + self.page_size) {
            return false;
        }

        // A page beyond the original size has no earlier content to restore.
        if no <= original_pages {
            self.images.insert(no, offset + PAGE_NUMBER_BYTES as u64);
            if let Some((_, leaves)) = parse_trunk(page, original_pages) {
                self.leaves.extend(leaves);
            }
        }
        true
    }
}
