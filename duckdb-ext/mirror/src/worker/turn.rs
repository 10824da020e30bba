//! Defines what a worker and the pool that runs it tell each other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_model::error::Result;

use crate::mirror::Mirror;

/// The events that end a worker's time without a thread. A caller's request always does.
#[derive(Clone, Copy, Default)]
pub(crate) struct Wakeup {
    /// A time.
    pub at: Option<Instant>,
    /// A commit after this version.
    pub after: Option<Version>,
}

impl Wakeup {
    pub(crate) fn at(time: Instant) -> Wakeup {
        Wakeup {
            at: Some(time),
            after: None,
        }
    }

    pub(crate) fn is_due(&self, mirror: &Mirror, now: Instant) -> bool {
        self.at.is_some_and(|at| at <= now)
            || self
                .after
                .is_some_and(|after| mirror.has_commits_after(after))
    }
}

/// The way in which a worker gives its thread up.
pub(crate) enum TurnEnd {
    /// These events call for the worker's next turn.
    Parked(Wakeup),
    /// The mirror has stopped, and the caller must finish the worker.
    Stopped,
}

/// A period in which a worker has a thread of a pool. Between its turns, the worker is *parked*.
pub(crate) struct Turn {
    /// True while another worker is waiting for a thread.
    is_contended: Arc<AtomicBool>,
    has_polled: bool,
}

impl Turn {
    pub(crate) fn new(is_contended: Arc<AtomicBool>) -> Turn {
        Turn {
            is_contended,
            has_polled: false,
        }
    }

    pub(crate) fn is_contended(&self) -> bool {
        self.is_contended.load(Ordering::SeqCst)
    }

    /// Returns `None` if the worker should poll its source now, and otherwise ends the turn. Waits
    /// up to `linger` for `wakeup` while no other worker needs the thread. Every turn may poll
    /// once.
    pub(crate) fn next_poll(
        &mut self,
        mirror: &Mirror,
        wakeup: Wakeup,
        linger: Duration,
    ) -> Result<Option<Wakeup>> {
        let is_due = || mirror.has_request() || wakeup.is_due(mirror, Instant::now());
        if !linger.is_zero() {
            let timeout = wakeup.at.map_or(linger, |at| {
                linger.min(at.saturating_duration_since(Instant::now()))
            });
            // No version exceeds this one, so only the condition or the timeout ends the wait.
            mirror.source.wait(Version(u64::MAX), timeout, &|| {
                is_due() || self.is_contended()
            })?;
        }
        if !is_due() {
            return Ok(Some(wakeup));
        }
        let has_polled = std::mem::replace(&mut self.has_polled, true);
        // Work remains, but another worker is waiting, so go to the end of the queue.
        if has_polled && self.is_contended() {
            return Ok(Some(Wakeup::at(Instant::now())));
        }
        Ok(None)
    }
}
