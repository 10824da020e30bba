//! Remembers the queries that have exceeded their time limit, for all clients of a mirror.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A query is tried again after this multiple of the time that it has wasted.
const RETRY_FACTOR: u32 = 200;
/// It is tried at once with a limit above this multiple, because SQLite has then been slow too.
const LIMIT_FACTOR: u32 = 2;

/// The last cancellation of each shape of query. Queries that differ only in their literals and
/// comments have the same *shape*.
#[derive(Default)]
pub(crate) struct SlowQueries(HashMap<u64, Cancellation>);

struct Cancellation {
    /// How long the query had been running.
    wasted: Duration,
    at: Instant,
}

impl SlowQueries {
    pub(crate) fn record(&mut self, shape: u64, wasted: Duration, now: Instant) {
        self.0.insert(shape, Cancellation { wasted, at: now });
    }

    /// Returns true if the query would probably exceed `limit`.
    pub(crate) fn would_exceed(&mut self, shape: u64, limit: Duration, now: Instant) -> bool {
        // Forget the cancellations whose queries may be tried again.
        self.0
            .retain(|_, cancellation| now < cancellation.at + cancellation.wasted * RETRY_FACTOR);
        self.0
            .get(&shape)
            .is_some_and(|cancellation| limit <= cancellation.wasted * LIMIT_FACTOR)
    }
}
