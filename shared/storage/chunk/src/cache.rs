//! Direct-mapped caches of nodes and [chunks](crate::chunk::Chunk), so that a page read does not
//! verify its tree again.

use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use crate::address::PackAddress;

/// Enough slots for the chunks of about 2 GB of 4 KB pages.
const CACHE_SLOTS: usize = 1 << 13;

fn slot_index(address: PackAddress) -> usize {
    // Use Fibonacci hashing, because neighbouring chunks are a fixed distance apart.
    let hash = u64::from_le_bytes(address.to_bytes()).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (hash >> (64 - CACHE_SLOTS.trailing_zeros())) as usize
}

/// The addresses of mapped items whose checksums have been verified.
pub(crate) struct VerifiedSet(Box<[AtomicU64]>);

impl Default for VerifiedSet {
    fn default() -> VerifiedSet {
        VerifiedSet((0..CACHE_SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl VerifiedSet {
    pub(crate) fn has(&self, address: PackAddress) -> bool {
        self.0[slot_index(address)].load(Relaxed) == u64::from_le_bytes(address.to_bytes())
    }

    pub(crate) fn add(&self, address: PackAddress) {
        self.0[slot_index(address)].store(u64::from_le_bytes(address.to_bytes()), Relaxed);
    }
}

type CacheSlot = Mutex<Option<(PackAddress, Arc<[u8]>)>>;

/// Verified copies of items from packs that are encrypted or subject to eviction.
#[derive(Default)]
pub(crate) struct ItemCache(OnceLock<Box<[CacheSlot]>>);

impl ItemCache {
    pub(crate) fn get(&self, address: PackAddress) -> Option<Arc<[u8]>> {
        self.0.get()?[slot_index(address)]
            .lock()
            .as_ref()
            .filter(|(cached, _)| *cached == address)
            .map(|(_, bytes)| bytes.clone())
    }

    pub(crate) fn keep(&self, address: PackAddress, bytes: &Arc<[u8]>) {
        let table = self
            .0
            .get_or_init(|| (0..CACHE_SLOTS).map(|_| CacheSlot::default()).collect());
        *table[slot_index(address)].lock() = Some((address, bytes.clone()));
    }
}
