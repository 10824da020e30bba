//! Nodes and chunks that were read before, so that reading a page costs the page. Each has one place in a table, which the
//! next one of the same place takes from it.

use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use crate::place::Place;

/// Places in a table: the chunks of some 2 GB in pages of 4 KB.
const PLACES: usize = 1 << 13;

fn at(place: Place) -> usize {
    // Fibonacci hashing: neighbouring chunks are a fixed distance apart.
    let hash = u64::from_le_bytes(place.to_bytes()).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (hash >> (64 - PLACES.trailing_zeros())) as usize
}

/// Those that were found to match their checksums in a mapped pack, where they stay.
pub(crate) struct Checked(Box<[AtomicU64]>);

impl Default for Checked {
    fn default() -> Checked {
        Checked((0..PLACES).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Checked {
    pub fn has(&self, place: Place) -> bool {
        self.0[at(place)].load(Relaxed) == u64::from_le_bytes(place.to_bytes())
    }

    pub fn add(&self, place: Place) {
        self.0[at(place)].store(u64::from_le_bytes(place.to_bytes()), Relaxed);
    }
}

type Kept = Mutex<Option<(Place, Arc<[u8]>)>>;

/// Checked copies: of those in sealed packs, and in packs that are only cached here.
#[derive(Default)]
pub(crate) struct Opened(OnceLock<Box<[Kept]>>);

impl Opened {
    pub fn get(&self, place: Place) -> Option<Arc<[u8]>> {
        self.0.get()?[at(place)].lock().as_ref().filter(|(known, _)| *known == place).map(|(_, bytes)| bytes.clone())
    }

    pub fn keep(&self, place: Place, bytes: &Arc<[u8]>) {
        let table = self.0.get_or_init(|| (0..PLACES).map(|_| Kept::default()).collect());
        *table[at(place)].lock() = Some((place, bytes.clone()));
    }
}
