//! Whether a leader holds back word of what is committed for a moment, since the next entry will say it too.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// So long after its question, another node may be waiting to hear what is committed.
const LATELY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Pace {
    asked: Mutex<Option<Instant>>,
}

impl Pace {
    /// Somebody writes on another node, or wants to read what is newest there.
    pub fn hurry(&self) {
        *self.asked.lock() = Some(Instant::now());
    }

    pub fn may_wait(&self) -> bool {
        self.asked.lock().is_none_or(|asked| asked.elapsed() > LATELY)
    }
}
