//! Remembers the queries that have exceeded their time limit, for all clients of a mirror.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A query is tried again after this multiple of the time that it has wasted.
const RETRY_FACTOR: u32 = 200;
/// It is tried at once with a limit above this multiple, because SQLite has then been slow too.
const LIMIT_FACTOR: u32 = 2;

/// For each shape of query, how long it ran and when it was cancelled.
#[derive(Default)]
pub(crate) struct SlowQueries(HashMap<u64, (Duration, Instant)>);

impl SlowQueries {
    pub(crate) fn record(&mut self, shape: u64, wasted: Duration, now: Instant) {
        self.0.insert(shape, (wasted, now));
    }

    /// Returns true if the query would probably exceed `limit`.
    pub(crate) fn would_exceed(&mut self, shape: u64, limit: Duration, now: Instant) -> bool {
        self.0
            .retain(|_, (wasted, cancelled)| now < *cancelled + *wasted * RETRY_FACTOR);
        self.0
            .get(&shape)
            .is_some_and(|(wasted, _)| limit <= *wasted * LIMIT_FACTOR)
    }
}
