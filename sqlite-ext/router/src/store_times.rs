//! Shares the times of queries in SQLite among a process's connections. A web application opens
//! one for each request, and would otherwise repeat each estimate that is too low.
//!
//! Each time is kept as a ratio to the estimate from the query's [`Work`].

use std::num::NonZero;
use std::time::{Duration, Instant};

use lru::LruCache;
use maniac_disk::os::ProcessLocal;
use maniac_route::Work;
use parking_lot::Mutex;

/// An observation expires, because a stall must not keep a query away from SQLite forever.
const MAX_AGE: Duration = Duration::from_secs(600);
const MAX_SHAPES: NonZero<usize> = NonZero::new(256).unwrap();

#[derive(Clone, Copy)]
struct Observation {
    /// The query's time in SQLite, divided by the formula's estimate.
    ratio: f64,
    at: Instant,
}

/// The last observation for each shape and size class of query.
type Ratios = LruCache<(u64, i32), Observation>;

static RATIOS: ProcessLocal<Mutex<Ratios>> =
    ProcessLocal::new(|| Mutex::new(LruCache::new(MAX_SHAPES)));

/// Records the milliseconds that SQLite has needed.
pub(crate) fn observe(shape: u64, work: &Work, elapsed_ms: f64) {
    let observation = Observation {
        ratio: elapsed_ms / work.store_ms(),
        at: Instant::now(),
    };
    RATIOS.lock().put((shape, work.size_class()), observation);
}

/// Returns the factor by which SQLite has recently been slower than the formula, if it has.
pub(crate) fn excess(shape: u64, work: &Work) -> Option<f64> {
    let Observation { ratio, at } = *RATIOS.lock().get(&(shape, work.size_class()))?;
    (ratio > 1.0 && at.elapsed() < MAX_AGE).then_some(ratio)
}
