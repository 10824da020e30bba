//! Zstandard dictionaries, which let single pages compress well. See docs/format.md.
//!
//! ```text
//! DICT (4) | dictionary length (4) | page count of the database at training (4) | zero (4)
//! dictionary | checksum (8)
//! ```
//!
//! Each dictionary has its own pack. Slots refer to it by that pack's number.

use maniac_base::{LittleEndian, strip_checksum, with_checksum};
use zstd_safe::DDict;

const MAGIC: [u8; 4] = *b"DICT";
pub(crate) const HEADER: usize = 16;
const LENGTH_AT: usize = 4;
const PAGE_COUNT_AT: usize = 8;
const MAX_BYTES: usize = 32 << 10;
/// The samples must be at least this many times larger than the dictionary.
const MIN_SAMPLE_RATIO: usize = 32;
/// A smaller dictionary costs more than it saves.
const MIN_BYTES: usize = 2 << 10;

/// A trained dictionary, prepared for decompression.
pub struct Dictionary {
    item: Vec<u8>,
    decoder: DDict<'static>,
}

impl Dictionary {
    /// Trains a dictionary on concatenated sample pages of a database of `pages` pages. Returns
    /// `None` if there are too few samples or training fails.
    pub fn train(samples: &[u8], page_size: usize, pages: u32) -> Option<Dictionary> {
        let max_bytes = MAX_BYTES.min(samples.len() / MIN_SAMPLE_RATIO);
        if max_bytes < MIN_BYTES {
            return None;
        }
        let mut bytes = Vec::with_capacity(max_bytes);
        // The trainer takes each page as one sample.
        let sizes = vec![page_size; samples.len() / page_size];
        zstd_safe::train_from_buffer(&mut bytes, &samples[..sizes.len() * page_size], &sizes)
            .ok()?;

        let mut item = Vec::with_capacity(HEADER + bytes.len() + 8);
        item.extend_from_slice(&MAGIC);
        item.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        item.extend_from_slice(&pages.to_le_bytes());
        item.extend_from_slice(&[0; 4]);
        item.extend_from_slice(&bytes);
        Dictionary::open(with_checksum(item)).ok()
    }

    /// Returns the length of the item in bytes, given its header.
    pub(crate) fn length(header: &[u8]) -> Result<usize, &'static str> {
        let length = header.u32_at(LENGTH_AT) as usize;
        if header[..4] != MAGIC || length > MAX_BYTES {
            return Err("there is no dictionary here");
        }
        Ok(HEADER + length + 8)
    }

    /// Verifies and loads an encoded dictionary.
    pub(crate) fn open(item: Vec<u8>) -> Result<Dictionary, &'static str> {
        if item.len() < HEADER || Dictionary::length(&item)? != item.len() {
            return Err("there is no dictionary here");
        }
        let bytes = strip_checksum(&item).ok_or("a dictionary does not match its checksum")?;
        let decoder = DDict::try_create(&bytes[HEADER..]).ok_or("there is no dictionary here")?;
        Ok(Dictionary { decoder, item })
    }

    /// Returns the stored form, with its header and checksum.
    pub(crate) fn item(&self) -> &[u8] {
        &self.item
    }

    /// Returns the Zstandard dictionary itself.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.item[HEADER..self.item.len() - 8]
    }

    /// Returns the page count of the database at the time of training.
    pub fn pages(&self) -> u32 {
        self.item.u32_at(PAGE_COUNT_AT)
    }

    pub(crate) fn decoder(&self) -> &DDict<'static> {
        &self.decoder
    }
}
