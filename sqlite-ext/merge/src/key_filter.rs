//! Finds the keys that may occur in two changesets, without holding those of either.

use std::hash::{DefaultHasher, Hash, Hasher};

/// The number of keys for each word of 64 bits.
const KEYS_PER_WORD: usize = 4;
/// The number of bits that a key sets in its word.
const BITS_PER_KEY: u32 = 5;

/// A blocked Bloom filter. It takes two bytes a key, and has about 0.5 % of false positives.
pub(crate) struct KeyFilter(Vec<u64>);

impl KeyFilter {
    pub(crate) fn with_capacity(keys: usize) -> KeyFilter {
        KeyFilter(vec![0; keys / KEYS_PER_WORD + 1])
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

    /// Returns the index of a key's word, and the key's bits in that word.
    fn locate(&self, key: &impl Hash) -> (usize, u64) {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let hash = hasher.finish();

        // The upper half of the hash selects the word. In the lower half, each group of six bits
        // selects one bit of that word.
        let word = (hash >> 32) as usize % self.0.len();
        let mut bits = 0;
        for n in 0..BITS_PER_KEY {
            bits |= 1 << ((hash >> (6 * n)) & 63);
        }
        (word, bits)
    }
}
