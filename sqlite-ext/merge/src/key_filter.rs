//! Finds the keys that may occur in two changesets, without holding those of either.

use std::hash::{DefaultHasher, Hash, Hasher};

/// A blocked Bloom filter. It takes two bytes a key, and has about 0.5 % of false positives.
pub(crate) struct KeyFilter(Vec<u64>);

impl KeyFilter {
    pub(crate) fn with_capacity(keys: usize) -> KeyFilter {
        KeyFilter(vec![0; keys / 4 + 1])
    }

    /// Adds a key, and returns true if it may have been present.
    pub(crate) fn insert(&mut self, key: &impl Hash) -> bool {
        let (word, bits) = self.locate(key);
        let may_contain = self.0[word] & bits == bits;
        self.0[word] |= bits;
        may_contain
    }

    pub(crate) fn may_contain(&self, key: &impl Hash) -> bool {
        let (word, bits) = self.locate(key);
        self.0[word] & bits == bits
    }

    fn locate(&self, key: &impl Hash) -> (usize, u64) {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let hash = hasher.finish();
        (
            (hash >> 32) as usize % self.0.len(),
            (0..5).fold(0, |bits, n| bits | 1 << (hash >> (6 * n) & 63)),
        )
    }
}
