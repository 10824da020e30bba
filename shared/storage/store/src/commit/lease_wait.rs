//! Keeps a statement's requests for a cluster's write lease within one deadline.
//!
//! SQLite's busy handler reads no clock: it adds up the sleeps that it has asked for. A request
//! takes the place of such a sleep. If it lasts longer, later sleeps are skipped to make up for it.

use std::time::Duration;

use crate::error::StoreError;
use crate::store::Lease;

/// The minimum wait for another node's lease, whose release may already be in transit. A retry
/// within this time does not wait again: it comes from SQLite's busy handler, which sleeps 100 ms
/// at most.
const GRACE: Duration = Duration::from_millis(200);

/// The occasion of a request for the lease.
#[derive(Clone, Copy)]
pub enum LeaseAttempt {
    /// The request takes the place of a busy handler's sleep of this length.
    InsteadOfSleep(Duration),
    /// The transaction has a snapshot, for which it has already waited this long.
    AfterSnapshot(Duration),
}

/// A connection's current series of refused requests. All times are monotonic.
#[derive(Default)]
pub(crate) struct LeaseWait(Option<Refusal>);

struct Refusal {
    at: Duration,
    /// The time that requests have taken and the busy handler has not counted yet.
    overrun: Duration,
    /// False if the refusal has replaced a sleep, and the same retry has yet to report it.
    is_reported: bool,
    /// The reason why no leader has answered, or `None` if another node holds the lease.
    no_leader: Option<String>,
}

impl Refusal {
    /// Returns the outcome of the refused request again.
    fn repeat(&self) -> Result<Option<Lease>, StoreError> {
        match &self.no_leader {
            Some(reason) => Err(StoreError::NoLeader {
                reason: reason.clone(),
            }),
            None => Ok(None),
        }
    }
}

impl LeaseWait {
    /// Continues the series while another local connection has the write lock.
    pub(crate) fn refused_locally(&mut self, now: Duration) {
        if let Some(last) = self.0.take()
            && now < last.at + GRACE
        {
            self.0 = Some(Refusal {
                at: now,
                is_reported: true,
                ..last
            });
        }
    }

    /// Calls `request`, or repeats the last refusal if there is no time for that. `request`
    /// receives how long to wait for the lease, and how much of the commit timeout has been used.
    /// `Ok(None)` means that another node holds the lease.
    pub(crate) fn attempt(
        &mut self,
        attempt: LeaseAttempt,
        now: impl Fn() -> Duration,
        request: impl FnOnce(Duration, Duration) -> Result<Option<Lease>, StoreError>,
    ) -> Result<Option<Lease>, StoreError> {
        // A refusal in the place of a sleep does not reach SQLite. It is reported only once the
        // retry has its snapshot, and asks for the write lock.
        let (sleep, waited, is_reported) = match attempt {
            LeaseAttempt::InsteadOfSleep(sleep) => (sleep, Duration::ZERO, false),
            LeaseAttempt::AfterSnapshot(waited) => (Duration::ZERO, waited, true),
        };
        let started = now();
        // An old refusal belongs to an earlier statement, unless SQLite is still in its busy
        // handler.
        let last = self
            .0
            .take()
            .filter(|last| !is_reported || started < last.at + GRACE);
        let outcome = match &last {
            None => request(sleep.max(GRACE), waited),
            // The request that replaced this retry's sleep was refused. Report that refusal now.
            Some(last) if is_reported && !last.is_reported => last.repeat(),
            // Earlier requests have already used up this sleep, so skip it.
            Some(last) if !is_reported && last.overrun > sleep => last.repeat(),
            // Only the first request of a series may use the commit timeout. Wait for this sleep.
            Some(_) => request(sleep, Duration::MAX),
        };

        // Only a refusal continues the series.
        let no_leader = match &outcome {
            Ok(None) => None,
            Err(StoreError::NoLeader { reason }) => Some(reason.clone()),
            _ => return outcome,
        };
        let at = now();
        // The overrun is the time that requests have taken and the busy handler has not counted.
        let overrun = match last {
            None => Duration::ZERO,
            // Without a sleep in between, this may be a new statement, which inherits no overrun.
            Some(last) if is_reported && last.is_reported => at - started,
            Some(last) => (last.overrun + (at - started)).saturating_sub(sleep),
        };
        self.0 = Some(Refusal {
            at,
            overrun,
            is_reported,
            no_leader,
        });
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);
    const SLEEP: Duration = Duration::from_millis(100);

    #[test]
    fn slow_requests_do_not_extend_the_deadline() {
        for (delay_ms, local_refusals) in [(0, 0), (30, 0), (1000, 0), (0, 7), (1000, 7)] {
            let delay = Duration::from_millis(delay_ms);
            let waited = Duration::from_secs(3);
            let clock = Cell::new(waited);
            let mut wait = LeaseWait::default();
            let refuse = |wait: &mut LeaseWait, attempt| {
                let request = |timeout: Duration, waited| {
                    clock.set(clock.get() + timeout.max(TIMEOUT.saturating_sub(waited)) + delay);
                    Err(StoreError::NoLeader {
                        reason: "silent".into(),
                    })
                };
                assert!(matches!(
                    wait.attempt(attempt, || clock.get(), request),
                    Err(StoreError::NoLeader { .. })
                ));
            };

            // One statement is refused again and again, by the leader or locally.
            refuse(&mut wait, LeaseAttempt::AfterSnapshot(waited));
            for retry in 0..600 {
                if retry % 10 < local_refusals {
                    clock.set(clock.get() + SLEEP);
                    wait.refused_locally(clock.get());
                } else {
                    refuse(&mut wait, LeaseAttempt::InsteadOfSleep(SLEEP));
                    refuse(&mut wait, LeaseAttempt::AfterSnapshot(Duration::ZERO));
                }
            }

            let deadline = TIMEOUT + 600 * SLEEP;
            assert!(
                (deadline..=deadline + 2 * delay + SLEEP).contains(&clock.get()),
                "{delay:?}: {clock:?}"
            );

            let next = wait.attempt(
                LeaseAttempt::AfterSnapshot(waited),
                || clock.get(),
                |_, _| Ok(Some(Box::new(()))),
            );
            assert!(
                next.unwrap().is_some(),
                "the next statement makes its own request"
            );
        }
    }
}
