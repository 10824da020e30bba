//! Integrity checks of [packs](crate::Pack).

use std::ops::RangeInclusive;

use maniac_base::PageNo;
use rustc_hash::FxHashSet;

use crate::CHUNK;
use crate::address::PackAddress;
use crate::chunk::Chunk;
use crate::error::ChunkError;
use crate::items::{Items, Kind};
use crate::node::FANOUT;
use crate::packs::{Packs, stored_name};
use crate::tree::{self, Root, Visit};

/// After this many chunks, a check drops the mapped pages, which bounds its resident memory.
const CHUNKS_PER_RELEASE: usize = 16;

/// A callback that receives each corrupt item's error, and the pages that it makes unreadable.
pub type ReportCorruption<'a> = dyn FnMut(RangeInclusive<PageNo>, ChunkError) + 'a;

/// A node or a chunk, with its position in the tree.
#[derive(Clone, Copy)]
struct Subtree {
    address: PackAddress,
    /// 0 for a chunk.
    level: u8,
    first_chunk: u64,
}

impl Packs {
    /// Verifies every node, chunk and page of a database. Skips the items in `seen`, and adds the
    /// rest.
    pub fn check(
        &self,
        root: &Root,
        seen: &mut FxHashSet<PackAddress>,
        report: &mut ReportCorruption<'_>,
    ) {
        let tree = Subtree {
            address: root.address,
            level: root.levels,
            first_chunk: 0,
        };
        self.check_subtree(root, tree, seen, report);
    }

    fn check_subtree(
        &self,
        root: &Root,
        subtree: Subtree,
        seen: &mut FxHashSet<PackAddress>,
        report: &mut ReportCorruption<'_>,
    ) {
        let Subtree {
            address,
            level,
            first_chunk,
        } = subtree;
        if address.is_null() || !seen.insert(address) {
            return;
        }
        // The number of chunks that a subtree of this level covers.
        let chunks = u64::from(FANOUT).pow(u32::from(level));
        let pages_before = first_chunk * u64::from(CHUNK);
        // A reported range ends with the database, but has at least one page.
        let page_range = |skipped: u64, count: u64| {
            let last = (skipped + count)
                .min(u64::from(root.pages))
                .max(skipped + 1);
            PageNo(skipped as u32 + 1)..=PageNo(last as u32)
        };
        let all_pages = || page_range(pages_before, chunks * u64::from(CHUNK));

        if level > 0 {
            let children = match tree::children(self, address, level) {
                Ok(children) => children,
                Err(error) => return report(all_pages(), error),
            };
            for (address, n) in children.into_iter().zip(0..) {
                let child = Subtree {
                    address,
                    level: level - 1,
                    first_chunk: first_chunk + n * (chunks / u64::from(FANOUT)),
                };
                self.check_subtree(root, child, seen, report);
            }
            return;
        }

        // The subtree is a chunk.
        // Reading the slots below verifies the base too.
        if let Ok((Some(base), _)) = self.base(address) {
            seen.insert(base);
        }
        let slots = match self.slots(address) {
            Ok(slots) => slots,
            Err(error) => return report(all_pages(), error),
        };
        for (slot, n) in slots.iter().zip(0..) {
            if let Some(slot) = slot
                && seen.insert(slot.address)
                && let Err(error) = self.slot_page(slot)
            {
                report(page_range(pages_before + n, 1), error);
            }
        }
    }

    /// Verifies the items that `roots` use in the `new` packs, to which no other pack refers.
    /// Returns false if `should_continue` has cancelled the check.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn check_new<'r>(
        &self,
        roots: impl IntoIterator<Item = &'r Root>,
        new: &[u32],
        should_continue: &dyn Fn() -> bool,
    ) -> Result<bool, ChunkError> {
        // Open the packs first: an open pack stays readable if a newer checkpoint removes it.
        for number in new {
            self.pack(*number)?;
        }

        // A walk cannot be aborted, so after a failure or a cancellation it only stops descending.
        let new = FxHashSet::from_iter(new);
        let mut seen = FxHashSet::default();
        let mut outcome = Ok(true);
        for root in roots {
            root.walk(self, &mut |visit| match visit {
                _ if !matches!(outcome, Ok(true)) => false,
                Visit::Node { address, .. } | Visit::Chunk { address, .. } => {
                    // Do not descend into an older pack: its items cannot refer to the new ones.
                    let is_new = new.contains(&address.pack()) && seen.insert(address);
                    if is_new && seen.len().is_multiple_of(CHUNKS_PER_RELEASE) {
                        // Drop the checked pages from this process's resident memory.
                        self.release();
                        outcome = Ok(should_continue());
                    }
                    is_new
                }
                Visit::Page(slot) if new.contains(&slot.address.pack()) => {
                    // A pack that is read from a bucket may lose cached bytes during a read, so
                    // retry then.
                    outcome = self.retry_if_evicted(|| self.slot_page(&slot).map(|_| true));
                    true
                }
                Visit::Page(_) | Visit::BaseChunk { .. } => true,
            })?;
        }
        if matches!(outcome, Ok(true)) {
            for number in new {
                self.check_names(*number)?;
            }
        }
        outcome
    }

    /// Checks that this set has every pack that `roots` reference. Reads trees, but no pages.
    ///
    /// # Errors
    /// `Corrupt` if a pack is not in the set or is invalid; `Io` if one cannot be read.
    pub fn check_complete<'r>(
        &self,
        roots: impl IntoIterator<Item = &'r Root>,
    ) -> Result<(), ChunkError> {
        let mut seen = FxHashSet::default();
        let mut needed = FxHashSet::default();
        for root in roots {
            // The walk itself fails on a missing node, chunk or base.
            root.walk(self, &mut |visit| match visit {
                Visit::Node { address, .. } | Visit::Chunk { address, .. } => seen.insert(address),
                Visit::BaseChunk { .. } => true,
                Visit::Page(slot) => needed.insert((slot.address.pack(), slot.dictionary)),
            })?;
        }
        for (pack, dictionary) in needed {
            for number in [pack, dictionary] {
                // A page without a dictionary has the number 0 for it.
                if number != 0 {
                    self.pack(number)?;
                }
            }
        }
        Ok(())
    }

    /// Verifies a pack's chunk index, which deduplication relies on.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn check_names(&self, number: u32) -> Result<(), ChunkError> {
        let pack = self.pack(number)?;
        for (n, (name, offset)) in pack.names().enumerate() {
            if n.is_multiple_of(CHUNKS_PER_RELEASE) {
                pack.release();
            }
            // Check the bounds first: `PackAddress::new` panics on a huge offset.
            // Every chunk has at least eight bytes.
            pack.bytes(offset, 8)?;
            let address = PackAddress::new(number, offset / 8 * 8);
            let chunk = self.item(address, Kind::Chunk)?;
            // An encrypted pack stores a keyed hash of each name.
            if stored_name(Chunk::new(&chunk).name(), pack.key()) != name {
                return Err(self.corrupt(
                    address,
                    "a chunk's hash does not match the index of its pack",
                ));
            }
        }
        Ok(())
    }
}
