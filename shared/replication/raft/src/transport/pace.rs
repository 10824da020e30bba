//! Decides whether the leader may briefly delay replication messages in order to batch them.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long batching stays off after a follower's request.
const SUSPENSION: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct BatchPacer {
    last_request: Mutex<Option<Instant>>,
}

impl BatchPacer {
    /// Records that a client on a follower is writing or reading, and so is waiting for
    /// replication.
    pub(crate) fn suspend_batching(&self) {
        *self.last_request.lock() = Some(Instant::now());
    }

    pub(crate) fn may_delay(&self) -> bool {
        self.last_request
            .lock()
            .is_none_or(|last_request| last_request.elapsed() > SUSPENSION)
    }
}
