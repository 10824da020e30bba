//! Measures the live bytes of packs, and rewrites the sparse ones.

use std::collections::{BTreeMap, BTreeSet};

use maniac_chunk::{Packs, Root, Writer};

use crate::error::StoreError;
use crate::manifests::manifest::Manifest;

/// An explicit garbage collection compacts only if that frees more than this.
const MIN_WASTE_BYTES: u64 = 64 << 10;
/// Packs are scanned once they exceed their last measured live size by `1 / WASTE_DIVISOR`.
const WASTE_DIVISOR: u64 = 7;
/// Packs may exceed that size by this many bytes more before they are scanned.
const WASTE_ALLOWANCE_BYTES: u64 = 256 << 10;

/// Opening a store opens every pack, so small ones are merged once there are this many of them.
const MAX_SMALL_PACKS: usize = 32;
const SMALL_PACK_BYTES: u64 = 4 << 20;

/// How hard a compaction looks for waste.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compaction {
    /// Scans the packs only if they have grown enough, or some must be rewritten.
    Ordinary,
    /// Always scans them, for an explicit garbage collection, but copies nothing for a tiny gain.
    Full,
}

impl Compaction {
    /// Decides whether to measure the live bytes of packs that have `total_bytes` in all.
    fn needs_scan(self, total_bytes: u64, last_live_bytes: u64, to_rewrite: usize) -> bool {
        let tolerated_waste = last_live_bytes / WASTE_DIVISOR + WASTE_ALLOWANCE_BYTES;
        let has_grown = total_bytes > last_live_bytes.saturating_add(tolerated_waste);
        self == Compaction::Full || to_rewrite > 0 || has_grown
    }
}

/// The size of a pack's content, and the part of it that a manifest's trees refer to.
struct PackSize {
    total: u64,
    live: u64,
}

/// The live bytes of a manifest's packs, from which compaction selects the packs to rewrite.
pub(crate) struct PackUsage {
    /// The sizes, by pack number.
    packs: BTreeMap<u32, PackSize>,
    /// Packs that must be rewritten although they may be dense. See `packs_to_rewrite`.
    rewritten: BTreeSet<u32>,
    /// Packs that stay although they may be sparse, such as that of the newest dictionary.
    kept: BTreeSet<u32>,
}

impl PackUsage {
    /// Walks all trees of `manifest`, and measures how much of each pack they use.
    pub(crate) fn count(
        manifest: &Manifest,
        packs: &Packs,
        rewritten: BTreeSet<u32>,
        dictionary_pack: Option<u32>,
    ) -> Result<PackUsage, StoreError> {
        let live_bytes = packs.live(&manifest.roots().copied().collect::<Vec<Root>>())?;
        let mut sizes = BTreeMap::new();
        for number in &manifest.packs {
            let size = PackSize {
                total: packs.content(*number)?,
                live: live_bytes.get(number).copied().unwrap_or(0),
            };
            sizes.insert(*number, size);
        }
        Ok(PackUsage {
            packs: sizes,
            rewritten,
            kept: BTreeSet::from_iter(dictionary_pack),
        })
    }

    /// Keeps the sparse packs with the most live bytes, so that at most `budget` bytes are copied.
    fn limit_to(&mut self, budget: u64, packs: &Packs) -> Result<(), StoreError> {
        let mut sparse = self.sparse().collect::<Vec<_>>();
        let mut copied = 0;
        if sparse.iter().map(|(_, used)| used).sum::<u64>() <= budget {
            return Ok(());
        }
        // Spend the budget on the packs that are cheapest to copy.
        sparse.sort_by_key(|(_, used)| *used);
        for (pack, used) in sparse {
            copied += used;
            // A pack that stays may need an older dictionary, so keep the dictionaries too.
            if copied > budget || packs.pack(pack)?.header().has_dictionary {
                self.kept.insert(pack);
            }
        }
        Ok(())
    }

    /// Returns true if a pack is *sparse*: less than four fifths of it are live, or it must be
    /// rewritten.
    pub(crate) fn is_sparse(&self, pack: u32) -> bool {
        let is_mostly_live = self
            .packs
            .get(&pack)
            .is_some_and(|size| size.live >= size.total / 5 * 4);
        !self.kept.contains(&pack) && (!is_mostly_live || self.rewritten.contains(&pack))
    }

    /// Returns the number and the live bytes of each sparse pack.
    pub(crate) fn sparse(&self) -> impl Iterator<Item = (u32, u64)> + '_ {
        self.packs
            .iter()
            .filter(|(pack, _)| self.is_sparse(**pack))
            .map(|(pack, size)| (*pack, size.live))
    }

    /// Returns true if a pack must be rewritten, or compaction frees more than the few page
    /// lists that it makes obsolete itself.
    pub(crate) fn is_worth_compacting(&self) -> bool {
        let waste = |(pack, used): (u32, u64)| self.packs[&pack].total.saturating_sub(used);
        !self.rewritten.is_empty() || self.sparse().map(waste).sum::<u64>() > MIN_WASTE_BYTES
    }

    /// Returns the live bytes of the packs that are not sparse.
    pub(crate) fn dense_bytes(&self) -> u64 {
        self.packs
            .iter()
            .filter(|(pack, _)| !self.is_sparse(**pack))
            .map(|(_, size)| size.live)
            .sum()
    }
}

/// Returns the packs that use another compression method, and the small packs if there are many.
pub(crate) fn packs_to_rewrite(
    manifest: &Manifest,
    packs: &Packs,
) -> Result<BTreeSet<u32>, StoreError> {
    let mut rewritten = BTreeSet::new();
    let mut small = Vec::new();
    for number in &manifest.packs {
        let pack = packs.pack(*number)?;
        // A pack with only page lists is not affected by the compression method.
        let has_pages = pack.plain_bytes() > 0 || pack.header().has_dictionary;
        if has_pages && pack.header().compression.method != manifest.compression.method {
            rewritten.insert(*number);
        }
        if pack.length() < SMALL_PACK_BYTES && !pack.header().has_dictionary {
            small.push(*number);
        }
    }
    if small.len() > MAX_SMALL_PACKS {
        rewritten.extend(small);
    }
    Ok(rewritten)
}

/// Copies the live data of sparse packs into the pack `number`, updates the manifest, and returns
/// the bytes written. It copies at most `budget` bytes.
pub(crate) fn compact(
    manifest: &mut Manifest,
    packs: &Packs,
    number: u32,
    dictionary_pack: Option<u32>,
    compaction: Compaction,
    budget: u64,
) -> Result<u64, StoreError> {
    let total_bytes = manifest
        .packs
        .iter()
        .map(|number| packs.length(*number))
        .sum::<Result<u64, _>>()?;
    let rewritten = packs_to_rewrite(manifest, packs)?;
    if !compaction.needs_scan(total_bytes, manifest.live_bytes, rewritten.len()) {
        return Ok(0);
    }

    let mut usage = PackUsage::count(manifest, packs, rewritten, dictionary_pack)?;
    usage.limit_to(budget, packs)?;
    if compaction == Compaction::Full && !usage.is_worth_compacting() {
        return Ok(0);
    }
    replace_sparse_packs(manifest, packs, &usage, number, dictionary_pack)
}

/// Replaces the sparse packs of `manifest` by the pack `number`, and returns the bytes written.
fn replace_sparse_packs(
    manifest: &mut Manifest,
    packs: &Packs,
    usage: &PackUsage,
    number: u32,
    dictionary_pack: Option<u32>,
) -> Result<u64, StoreError> {
    let is_sparse = |pack: u32| usage.is_sparse(pack);
    let mut written = 0;
    // Sparse packs without live data are only dropped from the list, and need no new pack.
    if usage.sparse().any(|(_, used)| used > 0) {
        let mut writer = Writer::begin(packs, number, manifest.compression, dictionary_pack)?;
        for root in manifest.roots_mut() {
            *root = writer.copy_out_of(root, &is_sparse)?;
        }
        written = writer.finish()?;
        manifest.last_pack = number;
    }
    manifest.packs.retain(|pack| !is_sparse(*pack));
    if written > 0 {
        manifest.packs.push(number);
    }
    if usage.sparse().next().is_some() {
        // Verify the result, because removing a miscounted pack would lose data.
        packs
            .with(manifest.packs.iter().copied())
            .check_complete(manifest.roots())?;
    }
    manifest.live_bytes = usage.dense_bytes() + written;
    Ok(written)
}

#[cfg(test)]
mod tests {
    use super::Compaction::{Full, Ordinary};
    use super::*;

    #[test]
    fn scans_when_asked_or_when_the_packs_have_grown() {
        const MIB: u64 = 1 << 20;
        let limit = 8 * MIB + WASTE_ALLOWANCE_BYTES;
        for case @ (compaction, total_bytes, last_live_bytes, to_rewrite, expected) in [
            (Ordinary, limit, 7 * MIB, 0, false),
            (Ordinary, limit + 1, 7 * MIB, 0, true),
            (Ordinary, WASTE_ALLOWANCE_BYTES, 0, 0, false),
            (Ordinary, MIB, u64::MAX, 0, false),
            (Ordinary, MIB, MIB, 1, true),
            (Full, MIB, MIB, 0, true),
        ] {
            let scans = compaction.needs_scan(total_bytes, last_live_bytes, to_rewrite);
            assert_eq!(scans, expected, "{case:?}");
        }
    }
}
