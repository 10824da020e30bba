//! Spaces the attempts to restart a table or a view that has failed on a row.

use std::time::{Duration, Instant};

const MIN_DELAY: Duration = Duration::from_millis(250);
const MAX_DELAY: Duration = Duration::from_secs(60);

/// An exponential backoff with at most one scheduled attempt.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff {
    due: Option<Instant>,
    delay: Duration,
}

impl Backoff {
    /// Schedules an attempt unless one is scheduled. Each attempt doubles the delay of the next.
    pub fn schedule(&mut self) {
        self.due.get_or_insert_with(|| Instant::now() + self.delay);
    }

    /// Returns the time until the scheduled attempt.
    pub fn remaining(&self) -> Option<Duration> {
        self.due.map(|due| due.saturating_duration_since(Instant::now()))
    }

    /// Returns true, once, when the scheduled attempt is due.
    pub fn take_due(&mut self) -> bool {
        let is_due = self.remaining() == Some(Duration::ZERO);
        if is_due {
            *self = Backoff { due: None, delay: (self.delay * 2).clamp(MIN_DELAY, MAX_DELAY) };
        }
        is_due
    }
}
