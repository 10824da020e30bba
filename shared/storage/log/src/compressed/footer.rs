//! The end of a compressed [segment](crate::Segment): the table of its blocks, and the footer.

use maniac_base::{LittleEndian, Version, checksum, with_checksum};

use crate::entry::Defect;

/// The uncompressed size of every block but the last. Reading one page decompresses one block.
pub(crate) const BLOCK_BYTES: u64 = 512 << 10;
/// The size of a footer without its checksum.
const FOOTER: usize = 56;
/// The size of an item of the block table: stored length (4) and checksum (8).
const ITEM: usize = 12;
const CHECKSUM: usize = 8;

/// Offsets of the footer's fields.
mod at {
    pub(super) const SALT: usize = 0;
    pub(super) const ORIGINAL_BYTES: usize = 16;
    pub(super) const HEAD_BYTES: usize = 24;
    pub(super) const CONTENT_BYTES: usize = 32;
    pub(super) const LAST: usize = 40;
    pub(super) const TIME_MS: usize = 48;
}

/// The summary of a compressed segment. It is not encrypted, but every block authenticates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footer {
    /// The salt of the blocks' key; zero if the store is not encrypted.
    pub(crate) salt: [u8; 16],
    /// The length of the segment before compression, in bytes.
    pub original_bytes: u64,
    /// The length of the entries' heads, with which the content starts.
    pub(crate) head_bytes: u64,
    /// The length of the content, which the blocks divide.
    pub(crate) content_bytes: u64,
    /// The version of the last entry.
    pub last: Version,
    /// The commit time of the last entry, in milliseconds since the Unix epoch.
    pub time_ms: i64,
}

/// The location and the checksum of a stored block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredBlock {
    pub offset: u64,
    pub length: u32,
    pub checksum: u64,
}

impl Footer {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let numbers = [
            self.original_bytes,
            self.head_bytes,
            self.content_bytes,
            self.last.0,
            self.time_ms as u64,
        ];
        [&self.salt[..], numbers.map(u64::to_le_bytes).as_flattened()].concat()
    }

    /// Encodes everything that follows the last block.
    pub(crate) fn encode_with(&self, blocks: &[StoredBlock]) -> Vec<u8> {
        let mut out = Vec::with_capacity(blocks.len() * ITEM + FOOTER + CHECKSUM);
        for block in blocks {
            out.extend_from_slice(&block.length.to_le_bytes());
            out.extend_from_slice(&block.checksum.to_le_bytes());
        }
        out.extend_from_slice(&self.encode());
        with_checksum(out)
    }

    /// Decodes the end of `file`, whose first block starts at the offset `start`.
    pub(crate) fn decode(file: &[u8], start: u64) -> Result<(Footer, Vec<StoredBlock>), Defect> {
        const INVALID: Defect =
            Defect::Corrupt("the block table of a compressed segment is missing or corrupt");
        let (rest, sum) = file.split_last_chunk::<CHECKSUM>().ok_or(INVALID)?;
        let (before, fields) = rest.split_last_chunk::<FOOTER>().ok_or(INVALID)?;
        let footer = Footer {
            salt: fields.array_at(at::SALT),
            original_bytes: fields.u64_at(at::ORIGINAL_BYTES),
            head_bytes: fields.u64_at(at::HEAD_BYTES),
            content_bytes: fields.u64_at(at::CONTENT_BYTES),
            last: Version(fields.u64_at(at::LAST)),
            time_ms: fields.u64_at(at::TIME_MS) as i64,
        };

        // The block table precedes the footer, and one checksum covers both.
        let table_bytes = footer.content_bytes.div_ceil(BLOCK_BYTES) as usize * ITEM;
        let table_start = before.len().checked_sub(table_bytes).ok_or(INVALID)?;
        if checksum(&rest[table_start..]) != u64::from_le_bytes(*sum)
            || footer.head_bytes > footer.content_bytes
        {
            return Err(INVALID);
        }

        // The blocks are contiguous, and must end where the table starts.
        let (items, _) = before[table_start..].as_chunks::<ITEM>();
        let mut blocks = Vec::with_capacity(items.len());
        let mut offset = start;
        for item in items {
            let length = item.u32_at(0);
            blocks.push(StoredBlock {
                offset,
                length,
                checksum: item.u64_at(4),
            });
            offset += u64::from(length);
        }
        if offset != table_start as u64 {
            return Err(INVALID);
        }
        Ok((footer, blocks))
    }
}
