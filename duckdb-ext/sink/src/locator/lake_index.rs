//! A hash index from the keys of a lake's table to its rowids, at eight bytes a row.
//!
//! ```text
//!   entry   [ the upper 44 bits of the key's hash | the lower 20 bits of the rowid ]
//!   block   the entries of 2^20 consecutive rowids, sorted
//! ```
//!
//! A rowid's upper bits are the number of its block, and the lower ones its *offset* in the block.

use std::collections::BTreeMap;

const OFFSET_BITS: u32 = 20;
const OFFSET_MASK: u64 = (1 << OFFSET_BITS) - 1;

/// The part of a key's hash that an entry stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    pub(crate) fn new(hash: u64) -> KeyHash {
        KeyHash(hash & !OFFSET_MASK)
    }
}

fn block_of(rowid: i64) -> i64 {
    rowid >> OFFSET_BITS
}

fn offset_of(entry_or_rowid: u64) -> usize {
    (entry_or_rowid & OFFSET_MASK) as usize
}

fn rowid_of(block: i64, entry: u64) -> i64 {
    (block << OFFSET_BITS) + offset_of(entry) as i64
}

/// A set of rowids, as one bitmap for each block.
#[derive(Default)]
pub(crate) struct RowidSet {
    blocks: BTreeMap<i64, Bitmap>,
}

struct Bitmap(Vec<u64>);

impl Bitmap {
    fn new() -> Bitmap {
        Bitmap(vec![0; (1 << OFFSET_BITS) / 64])
    }

    fn insert(&mut self, offset: usize) {
        self.0[offset / 64] |= 1 << (offset % 64);
    }

    fn contains(&self, offset: usize) -> bool {
        self.0[offset / 64] & (1 << (offset % 64)) != 0
    }
}

impl RowidSet {
    pub(crate) fn insert(&mut self, rowid: i64) {
        let bitmap = self
            .blocks
            .entry(block_of(rowid))
            .or_insert_with(Bitmap::new);
        bitmap.insert(offset_of(rowid as u64));
    }
}

/// Entries in any order, which have yet to be added to an index.
#[derive(Default)]
pub(crate) struct NewEntries {
    blocks: BTreeMap<i64, Vec<u64>>,
}

impl NewEntries {
    pub(crate) fn push(&mut self, rowid: i64, hash: KeyHash) {
        let entry = hash.0 | (rowid as u64 & OFFSET_MASK);
        self.blocks.entry(block_of(rowid)).or_default().push(entry);
    }

    pub(crate) fn by_rowid(self) -> BTreeMap<i64, KeyHash> {
        let mut hashes = BTreeMap::new();
        for (number, entries) in self.blocks {
            for entry in entries {
                hashes.insert(rowid_of(number, entry), KeyHash::new(entry));
            }
        }
        hashes
    }
}

/// Has at most one entry for each rowid.
#[derive(Default)]
pub(crate) struct LakeIndex {
    blocks: BTreeMap<i64, Vec<u64>>,
}

impl LakeIndex {
    pub(crate) fn len(&self) -> usize {
        self.blocks.values().map(Vec::len).sum()
    }

    /// Adds entries, which replace those with the same rowids.
    pub(crate) fn add(&mut self, new: NewEntries) {
        for (number, mut entries) in new.blocks {
            let mut replaced = Bitmap::new();
            for entry in &entries {
                replaced.insert(offset_of(*entry));
            }
            entries.sort_unstable();
            entries.dedup();

            let block = self.blocks.entry(number).or_default();
            block.retain(|entry| !replaced.contains(offset_of(*entry)));
            block.reserve_exact(entries.len());
            block.append(&mut entries);
            // The stable sort merges two sorted halves in linear time.
            block.sort();
        }
    }

    /// Removes the entries of all other rowids.
    pub(crate) fn retain(&mut self, live: &RowidSet) {
        self.blocks.retain(|number, block| {
            let Some(bitmap) = live.blocks.get(number) else {
                return false;
            };
            block.retain(|entry| bitmap.contains(offset_of(*entry)));
            block.shrink_to_fit();
            true
        });
    }

    /// Removes the entries of these rowids.
    pub(crate) fn remove(&mut self, deleted: &RowidSet) {
        for (number, bitmap) in &deleted.blocks {
            if let Some(block) = self.blocks.get_mut(number) {
                block.retain(|entry| !bitmap.contains(offset_of(*entry)));
            }
        }
    }

    /// Returns the rowids of the entries that have one of the sorted hashes, by hash.
    pub(crate) fn candidates(&self, hashes: &[KeyHash]) -> BTreeMap<KeyHash, Vec<i64>> {
        let mut candidates: BTreeMap<KeyHash, Vec<i64>> = BTreeMap::new();
        for (number, block) in &self.blocks {
            // Both lists are sorted, so each search continues where the previous one ended.
            let mut rest = block.as_slice();
            for hash in hashes {
                rest = &rest[rest.partition_point(|entry| *entry < hash.0)..];
                while let Some((entry, later)) = rest.split_first()
                    && KeyHash::new(*entry) == *hash
                {
                    let rowid = rowid_of(*number, *entry);
                    candidates.entry(*hash).or_default().push(rowid);
                    rest = later;
                }
            }
        }
        candidates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: i64 = 5 << OFFSET_BITS;

    fn hash(key: u64) -> KeyHash {
        KeyHash::new(key << OFFSET_BITS)
    }

    fn add(index: &mut LakeIndex, rows: &[(i64, u64)]) {
        let mut entries = NewEntries::default();
        for (rowid, key) in rows {
            entries.push(*rowid, hash(*key));
        }
        index.add(entries);
    }

    fn rowids(index: &LakeIndex, key: u64) -> Vec<i64> {
        let mut candidates = index.candidates(&[hash(key)]);
        candidates.remove(&hash(key)).unwrap_or_default()
    }

    fn set_of(rowids: &[i64]) -> RowidSet {
        let mut set = RowidSet::default();
        for rowid in rowids.iter() {
            set.insert(*rowid);
        }
        set
    }

    #[test]
    fn every_row_with_a_hash_is_a_candidate() {
        let mut index = LakeIndex::default();
        add(&mut index, &[(FAR + 1, 7), (3, 7), (2, 8)]);
        add(&mut index, &[(4, 7), (5, 6)]);

        assert_eq!(rowids(&index, 7), [3, 4, FAR + 1]);
        assert_eq!(index.candidates(&[hash(6), hash(8), hash(9)]).len(), 2);
    }

    #[test]
    fn a_rowid_that_is_read_again_loses_its_former_key() {
        let mut index = LakeIndex::default();
        add(&mut index, &[(1, 7), (2, 8)]);
        add(&mut index, &[(1, 9)]);

        assert!(rowids(&index, 7).is_empty());
        assert_eq!(rowids(&index, 9), [1]);
        assert_eq!(index.len(), 2);
    }

    #[test]
    fn deleted_rows_leave_the_index() {
        let mut index = LakeIndex::default();
        add(&mut index, &[(1, 7), (2, 7), (3, 7), (FAR, 7)]);

        index.remove(&set_of(&[2]));
        assert_eq!(rowids(&index, 7), [1, 3, FAR]);
        index.retain(&set_of(&[2, 3]));
        assert_eq!(rowids(&index, 7), [3]);
    }
}
