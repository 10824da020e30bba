//! Spaces the attempts of an operation that keeps failing.

use std::time::{Duration, Instant};

/// An exponential backoff: a delay that doubles with each attempt, up to a maximum.
///
/// A caller that sleeps uses [`Backoff::next_delay`]. A caller that has other work meanwhile uses
/// [`Backoff::schedule`], and polls [`Backoff::take_due`].
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    delay: Duration,
    due: Option<Instant>,
}

/// The first attempt is immediate. The delays of the others grow from 250 ms to a minute.
impl Default for Backoff {
    fn default() -> Backoff {
        Backoff {
            delay: Duration::ZERO,
            ..Backoff::new(Duration::from_millis(250), Duration::from_secs(60))
        }
    }
}

impl Backoff {
    /// Returns a backoff whose first delay is `min`.
    pub const fn new(min: Duration, max: Duration) -> Backoff {
        Backoff {
            min,
            max,
            delay: min,
            due: None,
        }
    }

    /// Returns the current delay, and doubles the next one.
    pub fn next_delay(&mut self) -> Duration {
        // The default starts with a delay of zero, which doubling alone would never raise.
        let doubled = self.delay_after(1).max(self.min);
        std::mem::replace(&mut self.delay, doubled)
    }

    /// Returns the delay after further doublings, for a caller that counts its failures itself.
    pub fn delay_after(&self, doublings: u32) -> Duration {
        self.delay
            .saturating_mul(2_u32.saturating_pow(doublings))
            .min(self.max)
    }

    /// Schedules an attempt after the current delay, unless one is scheduled.
    pub fn schedule(&mut self) {
        if self.due.is_none() {
            self.due = Some(Instant::now() + self.delay);
        }
    }

    /// Returns the time until the scheduled attempt.
    pub fn remaining(&self) -> Option<Duration> {
        self.due
            .map(|due| due.saturating_duration_since(Instant::now()))
    }

    /// Like [`Backoff::take_due`], for a caller that does not wait until the attempt is due.
    pub fn take_scheduled(&mut self) -> bool {
        let is_scheduled = self.due.take().is_some();
        if is_scheduled {
            self.next_delay();
        }
        is_scheduled
    }

    /// Returns true, once, when the scheduled attempt is due. The delay then doubles.
    pub fn take_due(&mut self) -> bool {
        let is_due = self.due.is_some_and(|due| due <= Instant::now());
        if is_due {
            self.due = None;
            self.next_delay();
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn between(min_ms: u64, max_ms: u64) -> Backoff {
        Backoff::new(Duration::from_millis(min_ms), Duration::from_millis(max_ms))
    }

    #[test]
    fn delays_double_up_to_the_maximum() {
        for (mut backoff, expected) in [
            (between(100, 30_000), [100, 200, 400, 800]),
            (between(100, 250), [100, 200, 250, 250]),
            (between(100, 100), [100; 4]),
            (Backoff::default(), [0, 250, 500, 1000]),
        ] {
            let delays = expected.map(|_| backoff.next_delay().as_millis());

            assert_eq!(delays, expected);
        }
    }

    #[test]
    fn no_number_of_failures_overflows() {
        for (doublings, expected) in [
            (0, 20),
            (1, 40),
            (7, 2560),
            (8, 5000),
            (32, 5000),
            (u32::MAX, 5000),
        ] {
            assert_eq!(
                between(20, 5000).delay_after(doublings).as_millis(),
                expected,
                "{doublings}"
            );
        }
        assert_eq!(
            Backoff::new(Duration::MAX, Duration::MAX).delay_after(1),
            Duration::MAX
        );
    }

    #[test]
    fn a_scheduled_attempt_is_due_once() {
        let hour = 3_600_000;
        for (mut backoff, is_due, next_ms) in [
            (Backoff::default(), true, 250),
            (between(hour, 2 * hour), false, hour),
        ] {
            assert!(!backoff.take_due());

            backoff.schedule();

            assert_eq!(backoff.take_due(), is_due);
            assert!(!backoff.take_due());
            assert_eq!(backoff.remaining().is_none(), is_due);
            assert_eq!(backoff.next_delay(), Duration::from_millis(next_ms));
        }
    }
}
