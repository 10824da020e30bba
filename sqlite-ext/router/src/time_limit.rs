//! Limits a query's time in a mirror to about twice its time in SQLite.

use std::num::NonZero;
use std::sync::LazyLock;
use std::time::Duration;

use lru::LruCache;
use maniac_route::Work;
use parking_lot::Mutex;

const MIN_MS: f64 = 8.0;
const FACTOR: f64 = 2.0;
const MAX_SHAPES: NonZero<usize> = NonZero::new(256).unwrap();

/// For each shape of query, its last time in SQLite over the formula's. A process's connections
/// share this, or an estimate that is too low would cancel the query on each new one. Nothing waits
/// for the lock, because a forked process may have inherited it in the locked state.
static STORE_RATIOS: LazyLock<Mutex<LruCache<u64, f64>>> = LazyLock::new(|| Mutex::new(LruCache::new(MAX_SHAPES)));

/// Records the milliseconds that SQLite has needed.
pub fn observe(shape: u64, work: &Work, elapsed_ms: f64) {
    if let Some(mut ratios) = STORE_RATIOS.try_lock() {
        ratios.put(shape, elapsed_ms / work.store_ms());
    }
}

/// Returns the limit for a query that the connection expects to take `store_ms` in SQLite.
pub fn of(shape: u64, work: &Work, store_ms: f64) -> Option<Duration> {
    let ratio = STORE_RATIOS.try_lock().and_then(|mut ratios| ratios.get(&shape).copied());
    let expected_ms = store_ms.max(ratio.unwrap_or_default() * work.store_ms());
    Duration::try_from_secs_f64((MIN_MS + FACTOR * expected_ms) / 1e3).ok()
}
