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

use crate::error::Result;
use crate::files::app_file::{AppFile, u32_at};
use crate::rollback::freelist::parse_trunk;

pub(crate) const MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
const HEADER: usize = 28;
/// The checksum of a record adds every 200th byte of its page to the nonce, from the end.
const CHECKSUM_STEP: usize = 200;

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
        let (images, leaves) = Default::default();
        JournalFile {
            file,
            page_size,
            header: None,
            images,
            leaves,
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
        let offset = self
            .images
            .get(&page)
            .filter(|offset| **offset < self.synced_end);
        offset.map_or(Ok(false), |offset| {
            Ok(self.file.read(out, *offset)? == out.len())
        })
    }

    /// Returns true if the journal names a super-journal, whose deletion commits several databases.
    pub(crate) fn has_super_journal(&self) -> Result<bool> {
        let length = self.file.stat()?.length;
        Ok(self.is_active()
            && self
                .file
                .read_array(length.saturating_sub(MAGIC.len() as u64))?
                == Some(MAGIC))
    }

    /// Returns false if the transaction has ended by truncating or overwriting the header.
    pub(crate) fn is_unchanged(&self) -> Result<bool> {
        Ok(self.header.is_none()
            || self.header == self.parse_header(&self.file.read_array(0)?.unwrap_or_default()))
    }

    fn parse_header(&self, bytes: &[u8; HEADER]) -> Option<JournalHeader> {
        let [nonce, original_pages, sector_size, page_size] =
            [12, 16, 20, 24].map(|at| u32_at(bytes, at));
        let is_valid = sector_size.is_power_of_two() && (32..=1 << 16).contains(&sector_size);
        (is_valid && page_size as usize == self.page_size).then_some(JournalHeader {
            nonce,
            original_pages,
            sector_size: sector_size.into(),
        })
    }

    /// Reads the new records. Returns false if the journal is invalid, or has another transaction.
    pub(crate) fn refresh(&mut self) -> Result<bool> {
        let mut record = vec![0; self.page_size + 8];
        while let Some(bytes) = self.file.read_array::<HEADER>(self.segment)? {
            let is_synced = bytes.starts_with(&MAGIC);
            self.header = self.header.or_else(|| self.parse_header(&bytes));
            let Some(header) = self.header else {
                return Ok(!is_synced);
            };
            if self.segment == 0 && !is_synced {
                break;
            }
            let count = if is_synced {
                u32_at(&bytes, 8)
            } else {
                u32::MAX
            };
            let mut offset =
                self.segment + header.sector_size + u64::from(self.records) * record.len() as u64;
            while self.records < count
                && self.file.read(&mut record, offset)? == record.len()
                && self.add(&record, offset, u32_at(&bytes, 12), header.original_pages)
            {
                self.records = self.records + 1;
                offset = offset + record.len() as u64;
            }
            self.synced_end = if is_synced { offset } else { self.synced_end };
            if count == u32::MAX {
                break;
            } else if self.records != count {
                return Ok(false);
            }
            self.segment = offset.next_multiple_of(header.sector_size);
            self.records = 0;
        }
        self.is_unchanged()
    }

    /// Returns false if the record is invalid.
    fn add(&mut self, record: &[u8], offset: u64, nonce: u32, original_pages: u32) -> bool {
        let no = u32_at(record, 0);
        let page = &record[4..][..self.page_size];
        let samples = page
            .iter()
            .rev()
            .skip(CHECKSUM_STEP - 1)
            .step_by(CHECKSUM_STEP);
        let sum = samples.fold(nonce, |sum, byte| sum.wrapping_add((*byte).into()));
        let is_valid = no > 0 && sum == u32_at(record, 4 + self.page_size);
        if is_valid && no <= original_pages {
            self.images.insert(no, offset + 4);
            self.leaves.extend(
                parse_trunk(page, original_pages)
                    .into_iter()
                    .flat_map(|(_, leaves)| leaves),
            );
        }
        is_valid
    }
}
