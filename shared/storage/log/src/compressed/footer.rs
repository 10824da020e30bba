//! The end of a compressed segment: the table of its blocks, and the footer.

use maniac_base::{LittleEndian, Version, checksum, with_checksum};

use crate::entry::Defect;

/// The uncompressed size of every block but the last. Reading one page decompresses one block.
pub(crate) const BLOCK_BYTES: u64 = 512 << 10;
/// The size of a footer without its checksum.
const FOOTER: usize = 56;
/// The size of an item of the block table: stored length (4) and checksum (8).
const ITEM: usize = 12;
const CHECKSUM: usize = 8;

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
            salt: fields.array_at(0),
            original_bytes: fields.u64_at(16),
            head_bytes: fields.u64_at(24),
            content_bytes: fields.u64_at(32),
            last: Version(fields.u64_at(40)),
            time_ms: fields.u64_at(48) as i64,
        };
        let table_bytes = footer.content_bytes.div_ceil(BLOCK_BYTES) as usize * ITEM;
        let table = before.len().checked_sub(table_bytes).ok_or(INVALID)?;
        if checksum(&rest[table..]) != u64::from_le_bytes(*sum)
            || footer.head_bytes > footer.content_bytes
        {
            return Err(INVALID);
        }
        let mut end = start;
        let blocks = before[table..].as_chunks::<ITEM>().0.iter().map(|item| {
            let length = item.u32_at(0);
            let offset = end;
            end += u64::from(length);
            StoredBlock {
                offset,
                length,
                checksum: item.u64_at(4),
            }
        });
        let blocks = blocks.collect();
        if end == table as u64 {
            Ok((footer, blocks))
        } else {
            Err(INVALID)
        }
    }
}
