//! Compressed [segments](crate::Segment). See docs/design/checkpoints.md#compressed-history.
//!
//! ```text
//!   file      header | block | block | ... | block table | footer
//!   content   heads of all entries | parts of all entries | frames, sorted by page
//! ```
//!
//! The content has no padding, checksums or authentication tags of single items, because each block
//! has its own. All of them can be computed again, so a compressed segment keeps the offsets of its
//! entries and can reproduce the original file byte for byte.

pub(crate) mod blocks;
pub(crate) mod directory;
pub(crate) mod footer;

use std::sync::{Arc, OnceLock};

use maniac_base::PageNo;
use maniac_crypto::DataKey;
use maniac_disk::Map;

use crate::entry::{Defect, EntryBodies, EntryRef};
use blocks::{BlockCache, BlockCipher, BlockReader};
use directory::Directory;
use footer::Footer;

/// Reads the entries of a compressed segment from its *content*, the decompressed stream.
pub(crate) struct CompressedEntries {
    footer: Footer,
    blocks: BlockReader,
    /// The offset of the first entry before compression.
    start: u64,
    is_encrypted: bool,
    /// Read on first use, because opening a store needs only the header of its oldest segment.
    directory: OnceLock<Result<Directory, Defect>>,
}

impl CompressedEntries {
    /// Reads the footer of a file that is mapped in full and starts with `header`.
    pub(crate) fn open(
        map: Box<dyn Map>,
        header: &[u8],
        key: Option<&DataKey>,
        cache: Arc<BlockCache>,
    ) -> Result<CompressedEntries, Defect> {
        let start = header.len() as u64;
        let (footer, blocks) = Footer::decode(map.slice(0, map.length()), start)?;
        let cipher = key.map(|key| BlockCipher::new(key, header, &footer));
        let blocks = BlockReader::new(map, &footer, blocks, cipher, cache);
        Ok(CompressedEntries {
            footer,
            blocks,
            start,
            is_encrypted: key.is_some(),
            directory: OnceLock::new(),
        })
    }

    pub(crate) fn footer(&self) -> &Footer {
        &self.footer
    }

    pub(crate) fn blocks(&self) -> &BlockReader {
        &self.blocks
    }

    /// Returns the positions of the entries. The first call decompresses their heads, and an error
    /// is cached too.
    pub(crate) fn directory(&self) -> Result<&Directory, Defect> {
        let read = || {
            let heads = self.blocks.read(0, self.footer.head_bytes)?;
            Directory::new(heads, &self.footer, self.start, self.is_encrypted)
        };
        self.directory
            .get_or_init(read)
            .as_ref()
            .map_err(|defect| *defect)
    }

    /// Returns the entry that started at `offset` before compression.
    pub(crate) fn entry(&self, offset: u64) -> Result<EntryRef<'_>, Defect> {
        let directory = self.directory()?;
        let number = directory.find(offset)?;
        let (header, head) = directory.head(number);
        Ok(EntryRef::detached(header, head, self, number))
    }
}

impl EntryBodies for CompressedEntries {
    fn frame(&self, entry: usize, page: PageNo) -> Result<Vec<u8>, Defect> {
        let (offset, length) = self.directory()?.frame(entry, page)?;
        self.blocks.read(offset, length)
    }

    fn parts(&self, entry: usize, offset: u64, length: u64) -> Result<Vec<u8>, Defect> {
        self.blocks
            .read(self.directory()?.entries()[entry].parts + offset, length)
    }
}
