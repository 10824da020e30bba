//! Reads pages by number, and measures the live bytes of [packs](crate::Pack).

use std::borrow::Cow;
use std::collections::BTreeMap;

use maniac_base::PageNo;
use rustc_hash::FxHashSet;

use crate::CHUNK;
use crate::address::PackAddress;
use crate::chunk::Slot;
use crate::error::ChunkError;
use crate::items::Items;
use crate::pack::NAME;
use crate::packs::Packs;
use crate::tree::{Root, Visit};

impl Packs {
    /// Returns a page of `root`, or `None` if it was never written.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn page(&self, root: &Root, no: PageNo) -> Result<Option<Cow<'_, [u8]>>, ChunkError> {
        // A pack that is read from a bucket may lose cached bytes during a read, so retry then.
        self.retry_if_evicted(|| match self.find(root, no)? {
            Some(slot) => self.slot_page(&slot).map(Some),
            None => Ok(None),
        })
    }

    /// Reads a page of `root` into `page`. Returns false, and leaves `page` unchanged, if the page
    /// was never written.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn read(&self, root: &Root, no: PageNo, page: &mut [u8]) -> Result<bool, ChunkError> {
        self.retry_if_evicted(|| {
            let Some(slot) = self.find(root, no)? else {
                return Ok(false);
            };
            self.read_page(&slot, page)?;
            Ok(true)
        })
    }

    /// Returns the location of a page, or `None` if it was never written. Page numbers start at 1.
    fn find(&self, root: &Root, no: PageNo) -> Result<Option<Slot>, ChunkError> {
        let chunk = root.chunk(self, (no.0 - 1) / CHUNK)?;
        if chunk.is_null() {
            Ok(None)
        } else {
            self.slot(chunk, (no.0 - 1) % CHUNK)
        }
    }

    /// Returns the bytes that `roots` reference in each pack. Shared items count once.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn live(&self, roots: &[Root]) -> Result<BTreeMap<u32, u64>, ChunkError> {
        let mut live = BTreeMap::new();
        let mut seen = FxHashSet::default();
        let mut dictionaries = FxHashSet::default();
        let mut walked = FxHashSet::default();
        // Adds an item's bytes to its pack. Returns false for one that was counted before.
        let mut count = |address: PackAddress, bytes: u64, may_be_shared: bool| {
            let is_new = !may_be_shared || seen.insert(address);
            if is_new {
                *live.entry(address.pack()).or_insert(0) += bytes.next_multiple_of(8);
            }
            is_new
        };
        // The walk descends only where the callback returns true. Each chunk also occupies `NAME`
        // bytes in its pack's index.
        for root in roots {
            root.walk(self, &mut |visit| match visit {
                Visit::Node { address, bytes } => count(address, u64::from(bytes), true),
                Visit::BaseChunk { address, bytes } => {
                    count(address, u64::from(bytes) + NAME as u64, true)
                }
                Visit::Chunk { address, bytes } => {
                    // Walk the chunk even if it was counted as a base, which skips some of its
                    // pages.
                    count(address, u64::from(bytes) + NAME as u64, true);
                    walked.insert(address)
                }
                Visit::Page(slot) => {
                    dictionaries.insert(slot.dictionary);
                    // Only track shared pages if there are several roots.
                    count(slot.address, u64::from(slot.bytes), roots.len() > 1)
                }
            })?;
        }
        // A dictionary has a pack to itself, so all of that pack is live.
        for pack in dictionaries.into_iter().filter(|pack| *pack != 0) {
            live.insert(pack, self.length(pack)?);
        }
        Ok(live)
    }
}
