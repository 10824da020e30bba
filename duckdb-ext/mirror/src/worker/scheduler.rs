//! Decides what a mirror's worker does next. The scheduler performs no I/O and reads no clock.
//!
//! A batch costs DuckDB milliseconds however few rows it has, and a busy machine takes that time
//! from writers and queries. Unless the user has set an interval, the scheduler therefore waits as
//! long as the promised age of the rows allows (docs/design/mirrors.md#the-pace-of-batches).

use std::time::{Duration, Instant};

use maniac_base::{Backoff, Version};
use maniac_model::error::Error;

use crate::options::MAX_BATCH_INTERVAL;
use crate::status::report::RunState;

/// The longest time for which a worker does not poll its source. Commits and commands wake it at
/// once, except on a file system that does not share memory between machines.
pub const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which a lake tier checks whether a flush is due.
pub(crate) const LAKE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The median time from a commit's arrival to the end of its batch. A mirror promises a median age
/// of 50 ms, of which the remainder is left for the way from the writer to the mirror.
const MEDIAN_DELAY: Duration = Duration::from_millis(40);
/// The batch interval is at least this multiple of the CPU time of the last batch.
const INTERVAL_PER_CPU_TIME: u32 = 3;
/// The retry delay doubles with each consecutive failure, including the first.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));
/// A mirror is idle if no batch has started for this long.
const IDLE_AFTER: Duration = Duration::from_secs(4);
/// After a batch, a worker keeps its thread of a pool for this long, unless another one needs it.
const LINGER: Duration = Duration::from_secs(1);

/// The part of a mirror's status that affects scheduling.
#[derive(Clone, Copy)]
pub(crate) struct Health {
    pub state: RunState,
    /// The number of consecutive failures that are being retried.
    pub failures: u32,
    /// The next commit is unreadable, and only a later commit can change that.
    pub is_stuck: bool,
    /// A caller is waiting for a version that the mirror has not reached.
    pub is_urgent: bool,
}

/// Pending work other than new commits.
#[derive(Clone, Copy, Default)]
pub(crate) struct PendingWork {
    /// The time until the next flush. Only a lake tier has one.
    pub flush_in: Option<Duration>,
    /// The time until a view is refreshed, a stopped table is restarted, or the audit continues.
    pub refresh_in: Option<Duration>,
    pub has_evolution_step: bool,
    /// Batches have left enough small files to make further batches expensive.
    pub needs_compaction: bool,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Action {
    Maintain,
    /// Run only the steps of maintenance that compact files.
    Compact,
    /// Sleep without waking for commits.
    Sleep(Duration),
    /// Wait up to `timeout` for a commit newer than `after`, then apply what is pending.
    Poll {
        after: Version,
        timeout: Duration,
    },
}

/// The worker's reaction to a failed action.
#[derive(Debug, PartialEq)]
pub(crate) enum Reaction {
    /// Wait for a commit newer than this version.
    AwaitCommit(Version),
    RetryNow,
    RetryAfter(Duration),
    /// Pause until the user resumes the mirror.
    GiveUp,
}

pub(crate) struct Scheduler {
    /// The store's version up to which nothing is pending. Zero makes the next poll return at once.
    seen: Version,
    /// The start and the CPU time of the last batch.
    last_batch: Option<(Instant, Duration)>,
    /// Zero disables scheduled maintenance.
    maintenance_interval: Duration,
    next_maintenance: Instant,
    /// True if a compaction has failed since the last scheduled maintenance.
    has_compaction_failed: bool,
}

impl Scheduler {
    pub(crate) fn new(maintenance_interval: Duration, now: Instant) -> Scheduler {
        Scheduler {
            seen: Version(0),
            last_batch: None,
            maintenance_interval,
            next_maintenance: now + maintenance_interval,
            has_compaction_failed: false,
        }
    }

    /// Chooses the next action: maintenance if it is due, then a compaction, and otherwise new
    /// commits.
    pub(crate) fn next(&self, health: Health, work: PendingWork, now: Instant) -> Action {
        if self.is_maintenance_due(now) {
            return Action::Maintain;
        }
        let may_compact = !self.maintenance_interval.is_zero() && !self.has_compaction_failed;
        if work.needs_compaction && may_compact {
            return Action::Compact;
        }

        // A lake tier that has caught up ignores commits until its flush is due, unless a caller is
        // waiting.
        let may_sleep = !health.is_urgent && health.state == RunState::Streaming;
        if let Some(left) = work.flush_in
            && may_sleep
            && !left.is_zero()
        {
            return Action::Sleep(left.min(LAKE_POLL_INTERVAL));
        }

        // Do not wait for a new commit if a flush, a retry or a step of an evolution is due. A
        // stuck mirror has met an unreadable commit, and can flush only after a later one.
        let flushes = work.flush_in.is_some() && !health.is_stuck;
        let timeout = if flushes || health.failures > 0 || work.has_evolution_step {
            Duration::ZERO
        } else {
            work.refresh_in
                .map_or(MAX_POLL_INTERVAL, |left| left.min(MAX_POLL_INTERVAL))
        };
        Action::Poll {
            after: self.seen,
            timeout,
        }
    }

    /// Returns the time until which commits should accumulate, or `None` to apply them at once.
    /// `interval` is the batch interval of the user or of a lake.
    pub(crate) fn batch_deadline(
        &self,
        state: RunState,
        interval: Option<Duration>,
        now: Instant,
    ) -> Option<Instant> {
        if state == RunState::CatchingUp {
            return None;
        }
        // The first batch never waits.
        let (start, cpu_time) = self.last_batch?;
        let deadline = start + batch_interval(interval, cpu_time);
        (deadline > now).then_some(deadline)
    }

    /// Chooses the reaction to an error. `failures` counts consecutive failures including this one.
    pub(crate) fn on_error(&mut self, error: &Error, failures: u32, has_request: bool) -> Reaction {
        match error {
            // A later commit may make the changes readable again, so a retry before it is useless.
            Error::Unreadable { .. } => Reaction::AwaitCommit(self.seen),
            // A caller's request has interrupted the batch. The worker retries the batch right
            // after it.
            _ if error.is_interrupt() && has_request => {
                self.poll_at_once();
                Reaction::RetryNow
            }
            _ if error.is_final() => Reaction::GiveUp,
            _ => Reaction::RetryAfter(BACKOFF.delay_after(failures)),
        }
    }

    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        self.last_batch
            .is_none_or(|(start, _)| now - start >= IDLE_AFTER)
    }

    /// Returns how much longer a worker in a pool may wait for a commit on its thread.
    pub(crate) fn linger(&self, now: Instant) -> Duration {
        self.last_batch.map_or(Duration::ZERO, |(start, _)| {
            (start + LINGER).saturating_duration_since(now)
        })
    }

    /// Returns the time at which a worker has work even without a commit. `has_idle_work` says that
    /// it has not been idle since its last batch.
    pub(crate) fn next_timer(
        &self,
        work: PendingWork,
        has_idle_work: bool,
        now: Instant,
    ) -> Option<Instant> {
        let maintenance = if self.maintenance_interval.is_zero() {
            None
        } else {
            Some(self.next_maintenance)
        };
        let idle = match self.last_batch {
            Some((start, _)) if has_idle_work => Some(start + IDLE_AFTER),
            _ => None,
        };
        let refresh = work.refresh_in.map(|left| now + left);
        [maintenance, idle, refresh].into_iter().flatten().min()
    }

    pub(crate) fn poll_at_once(&mut self) {
        self.seen = Version(0);
    }

    pub(crate) fn record_seen(&mut self, version: Version) {
        self.seen = version;
    }

    pub(crate) fn record_batch(&mut self, start: Instant, cpu_time: Duration) {
        self.last_batch = Some((start, cpu_time));
    }

    pub(crate) fn is_maintenance_due(&self, now: Instant) -> bool {
        !self.maintenance_interval.is_zero() && now >= self.next_maintenance
    }

    /// Counts the interval of maintenance from a run that lies `age` in the past.
    pub(crate) fn backdate_maintenance(&mut self, age: Duration, now: Instant) {
        let due = now + self.maintenance_interval.saturating_sub(age);
        self.next_maintenance = self.next_maintenance.min(due);
    }

    /// Records a maintenance run, successful or not, and returns the time until the next one.
    pub(crate) fn record_maintenance(&mut self, now: Instant) -> Duration {
        self.next_maintenance = now + self.maintenance_interval;
        self.has_compaction_failed = false;
        self.maintenance_interval
    }

    /// Leaves further compactions to the next scheduled maintenance.
    pub(crate) fn record_failed_compaction(&mut self) {
        self.has_compaction_failed = true;
    }
}

/// Returns the time from the start of a batch that has taken `cpu_time` to the start of the next.
fn batch_interval(fixed: Option<Duration>, cpu_time: Duration) -> Duration {
    if let Some(interval) = fixed {
        return interval;
    }
    // The median commit waits for half of an interval, and then for its own batch.
    let by_age = MEDIAN_DELAY.saturating_sub(cpu_time) * 2;
    let by_cost = cpu_time * INTERVAL_PER_CPU_TIME;
    by_age.max(by_cost).min(MAX_BATCH_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::interrupt_error;

    const STREAMING: Health = Health {
        state: RunState::Streaming,
        failures: 0,
        is_stuck: false,
        is_urgent: false,
    };
    const NO_WORK: PendingWork = PendingWork {
        flush_in: None,
        refresh_in: None,
        has_evolution_step: false,
        needs_compaction: false,
    };

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn poll(after: u64, timeout_ms: u64) -> Action {
        Action::Poll {
            after: Version(after),
            timeout: ms(timeout_ms),
        }
    }

    /// Returns a scheduler that has seen version 7, and the time at which it was created.
    fn at_version_7(maintenance_ms: u64) -> (Scheduler, Instant) {
        let now = Instant::now();
        let mut scheduler = Scheduler::new(ms(maintenance_ms), now);
        scheduler.record_seen(Version(7));
        (scheduler, now)
    }

    #[test]
    fn pending_work_shortens_the_poll() {
        let (scheduler, now) = at_version_7(0);
        let next = |work| scheduler.next(STREAMING, work, now);
        let refresh_in = |delay_ms| PendingWork {
            refresh_in: Some(ms(delay_ms)),
            ..NO_WORK
        };
        let evolving = PendingWork {
            has_evolution_step: true,
            ..NO_WORK
        };
        let failing = Health {
            failures: 1,
            ..STREAMING
        };

        assert_eq!(next(NO_WORK), poll(7, 5_000));
        assert_eq!(next(refresh_in(30)), poll(7, 30));
        assert_eq!(next(refresh_in(60_000)), poll(7, 5_000));
        assert_eq!(next(evolving), poll(7, 0));
        assert_eq!(scheduler.next(failing, NO_WORK, now), poll(7, 0));
    }

    #[test]
    fn a_lake_tier_sleeps_until_a_flush_is_needed() {
        let (scheduler, now) = at_version_7(0);
        let next = |health, flush_in_ms| {
            let work = PendingWork {
                flush_in: Some(ms(flush_in_ms)),
                ..NO_WORK
            };
            scheduler.next(health, work, now)
        };
        let urgent = Health {
            is_urgent: true,
            ..STREAMING
        };
        let catching_up = Health {
            state: RunState::CatchingUp,
            ..STREAMING
        };
        let stuck = Health {
            state: RunState::Error,
            is_stuck: true,
            ..STREAMING
        };

        assert_eq!(next(STREAMING, 300), Action::Sleep(ms(300)));
        assert_eq!(next(STREAMING, 60_000), Action::Sleep(ms(1_000)));
        assert_eq!(next(STREAMING, 0), poll(7, 0));
        assert_eq!(next(urgent, 300), poll(7, 0));
        assert_eq!(next(catching_up, 300), poll(7, 0));
        assert_eq!(next(stuck, 0), poll(7, 5_000));
    }

    #[test]
    fn the_maintenance_interval_starts_when_the_last_run_ends() {
        let (mut scheduler, start) = at_version_7(100);
        let is_due = |scheduler: &Scheduler, at| {
            scheduler.next(STREAMING, NO_WORK, start + ms(at)) == Action::Maintain
        };
        assert_eq!([99, 100].map(|at| is_due(&scheduler, at)), [false, true]);

        scheduler.record_maintenance(start + ms(150));
        assert_eq!([249, 250].map(|at| is_due(&scheduler, at)), [false, true]);
    }

    #[test]
    fn the_maintenance_interval_continues_from_an_earlier_process() {
        let (mut scheduler, start) = at_version_7(100);
        scheduler.backdate_maintenance(ms(70), start);
        let is_due = [29, 30].map(|at| scheduler.is_maintenance_due(start + ms(at)));
        assert_eq!(is_due, [false, true]);

        let (mut disabled, start) = at_version_7(0);
        disabled.backdate_maintenance(ms(70), start);
        assert!(!disabled.is_maintenance_due(start));
    }

    #[test]
    fn commits_accumulate_only_after_a_recent_batch() {
        let (mut scheduler, now) = at_version_7(0);
        assert_eq!(
            scheduler.batch_deadline(RunState::Streaming, None, now),
            None
        );

        scheduler.record_batch(now, ms(10));
        assert_eq!(
            scheduler.batch_deadline(RunState::Streaming, None, now),
            Some(now + ms(60))
        );
        assert_eq!(
            scheduler.batch_deadline(RunState::Streaming, None, now + ms(60)),
            None
        );
        assert_eq!(
            scheduler.batch_deadline(RunState::CatchingUp, None, now),
            None
        );
        assert_eq!(
            [3_999, 4_000].map(|at| scheduler.is_idle(now + ms(at))),
            [false, true]
        );
    }

    #[test]
    fn batches_are_as_far_apart_as_the_age_allows_or_their_cost_needs() {
        let intervals = |chosen: Option<u64>| {
            [1, 10, 30, 900]
                .map(|cpu_time| batch_interval(chosen.map(ms), ms(cpu_time)).as_millis())
        };
        assert_eq!(intervals(None), [78, 60, 90, 100]);
        assert_eq!(intervals(Some(0)), [0; 4]);
        assert_eq!(intervals(Some(5_000)), [5_000; 4]);
    }

    #[test]
    fn only_transient_errors_are_retried_with_backoff() {
        let (mut scheduler, _) = at_version_7(0);
        let reactions =
            [1, 2, 99].map(|failures| scheduler.on_error(&Error::source("busy"), failures, false));
        assert_eq!(reactions, [40, 80, 5_000].map(ms).map(Reaction::RetryAfter));
        assert_eq!(
            scheduler.on_error(&Error::Gone(String::new()), 1, true),
            Reaction::GiveUp
        );

        let unreadable = Error::Unreadable {
            version: Version(6),
            reason: String::new(),
        };
        assert_eq!(
            scheduler.on_error(&unreadable, 1, false),
            Reaction::AwaitCommit(Version(7))
        );
    }

    #[test]
    fn a_batch_that_a_request_interrupts_is_retried_at_once() {
        let (mut scheduler, now) = at_version_7(0);
        assert_eq!(
            scheduler.on_error(&interrupt_error(), 1, false),
            Reaction::RetryAfter(ms(40))
        );
        assert_eq!(
            scheduler.on_error(&interrupt_error(), 1, true),
            Reaction::RetryNow
        );
        assert_eq!(scheduler.next(STREAMING, NO_WORK, now), poll(0, 5_000));
    }
}
