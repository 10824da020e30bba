//! Gives a capture a thread only while it has work. One thread checks all idle captures.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use maniac_disk::os::{Os, ProcessLocal};
use maniac_disk::{Condvar, Disk, threads};
use parking_lot::{Mutex, MutexGuard};

/// File events cause at most one step in this time.
pub(crate) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How soon a step is due.
#[derive(Clone, Copy)]
pub(crate) enum Urgency {
    /// At once, as when a caller waits for it.
    Immediate,
    /// Once [`MIN_POLL_INTERVAL`] has passed since the last step.
    Paced,
}

/// Schedules a step.
pub(crate) type Waker = Arc<dyn Fn(Urgency) + Send + Sync>;

/// The time of a job's next step, unless it is woken earlier.
pub(crate) enum Next {
    After(Duration),
    Idle,
    Never,
}

/// Background work, such as a capture, that runs in short *steps*.
pub(crate) trait Job: Send + 'static {
    fn step(&mut self) -> Next;
    /// Returns true if an idle job needs a step. It must be quick, because other jobs wait.
    fn has_work(&mut self) -> bool;
}

struct Timing {
    /// `None` while the job is idle, and during a step unless it has been woken again.
    next_step: Option<Instant>,
    last_step: Instant,
    has_thread: bool,
    is_alive: bool,
}

impl Timing {
    /// Returns true if the next step has become earlier.
    fn schedule(&mut self, time: Instant) -> bool {
        let is_earlier = self.next_step.is_none_or(|next| time < next);
        if is_earlier {
            self.next_step = Some(time);
        }
        is_earlier
    }
}

/// A job and its timing. The lock order is `job`, then `timing`.
pub(crate) struct Scheduled<J> {
    job: Mutex<Option<J>>,
    timing: Mutex<Timing>,
    rescheduled: Condvar,
}

impl<J: Job> Scheduled<J> {
    pub(crate) fn start(job: impl FnOnce(Waker) -> J) -> io::Result<Arc<Scheduled<J>>> {
        let scheduled = Arc::new_cyclic(|weak: &Weak<Scheduled<J>>| {
            let weak = weak.clone();
            let job = job(Arc::new(move |urgency| {
                if let Some(scheduled) = weak.upgrade() {
                    scheduled.wake(urgency);
                }
            }));
            let timing = Timing {
                next_step: None,
                last_step: Instant::now(),
                has_thread: false,
                is_alive: true,
            };
            Scheduled {
                job: Mutex::new(Some(job)),
                timing: Mutex::new(timing),
                rescheduled: Condvar::default(),
            }
        });
        register(Arc::downgrade(&scheduled) as Weak<dyn PeriodicCheck>)?;
        scheduled.wake(Urgency::Immediate);
        Ok(scheduled)
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.timing.lock().is_alive
    }

    /// Schedules a step, and starts a thread if there is none.
    pub(crate) fn wake(self: &Arc<Self>, urgency: Urgency) {
        let mut timing = self.timing.lock();
        let time = match urgency {
            Urgency::Immediate => timing.last_step,
            Urgency::Paced => timing.last_step + MIN_POLL_INTERVAL,
        };
        if timing.schedule(time) {
            self.rescheduled.notify_all();
        }
        if timing.is_alive && !timing.has_thread {
            let scheduled = self.clone();
            match Os.spawn("maniac-follow", Box::new(move || scheduled.run())) {
                Ok(()) => timing.has_thread = true,
                Err(error) => tracing::warn!(%error, "cannot start a capture's thread; retrying"),
            }
        }
    }

    /// Waits for the current step, and returns the job unless it has ended.
    pub(crate) fn stop(&self) -> Option<J> {
        self.timing.lock().is_alive = false;
        self.rescheduled.notify_all();
        self.job.lock().take()
    }

    /// Runs steps on the current thread until the job is idle or has ended.
    fn run(&self) {
        let mut timing = self.timing.lock();
        while timing.is_alive
            && let Some(time) = timing.next_step
        {
            if Instant::now() < time {
                self.rescheduled
                    .wait_for(&mut timing, time.saturating_duration_since(Instant::now()));
                continue;
            }
            timing.next_step = None;
            let next = MutexGuard::unlocked(&mut timing, || self.step());

            // A file event during the step must not end the pause after it, so postpone the step
            // that it has scheduled. An urgent one, which `wake` schedules at `last_step`, stays.
            let now = Instant::now();
            if timing
                .next_step
                .is_some_and(|time| time != timing.last_step)
            {
                timing.next_step = Some(now + MIN_POLL_INTERVAL);
            }
            timing.last_step = now;
            match next {
                Next::After(pause) => {
                    timing.schedule(now + pause);
                }
                Next::Idle => {}
                Next::Never => timing.is_alive = false,
            }
        }
        timing.has_thread = false;
    }

    /// A job that ends or panics is dropped, which releases its locks.
    fn step(&self) -> Next {
        let mut job = self.job.lock();
        let next =
            threads::catch(|| job.as_mut().map_or(Next::Never, J::step)).unwrap_or(Next::Never);
        if matches!(next, Next::Never) {
            drop(job.take());
        }
        next
    }
}

/// A quick task for the timer thread.
pub(crate) trait PeriodicCheck: Send + Sync {
    fn check(self: Arc<Self>);
}

impl<J: Job> PeriodicCheck for Scheduled<J> {
    fn check(self: Arc<Self>) {
        let Timing {
            has_thread,
            next_step,
            ..
        } = *self.timing.lock();
        let has_work = || {
            self.job
                .try_lock()
                .is_some_and(|mut job| job.as_mut().is_some_and(J::has_work))
        };
        // A step without a thread is one whose thread could not be started. A job whose check
        // panics is woken too.
        if !has_thread && (next_step.is_some() || threads::catch(has_work).unwrap_or(true)) {
            self.wake(Urgency::Immediate);
        }
    }
}

#[derive(Default)]
struct Jobs {
    jobs: Vec<Weak<dyn PeriodicCheck>>,
    has_timer_thread: bool,
}

static JOBS: ProcessLocal<Mutex<Jobs>> = ProcessLocal::new(Mutex::default);

/// Has `job` checked every two seconds, until it is dropped.
pub(crate) fn register(job: Weak<dyn PeriodicCheck>) -> io::Result<()> {
    let mut all = JOBS.lock();
    if !all.has_timer_thread {
        Os.spawn(
            "maniac-poll",
            Box::new(threads::restarting(check_idle_jobs)),
        )?;
        all.has_timer_thread = true;
    }
    all.jobs.push(job);
    Ok(())
}

fn check_idle_jobs() {
    loop {
        Os.sleep(IDLE_CHECK_INTERVAL);
        let mut all = JOBS.lock();
        all.jobs.retain(|job| job.strong_count() > 0);
        if all.jobs.is_empty() {
            all.has_timer_thread = false;
            return;
        }
        let jobs = all.jobs.clone();
        drop(all);
        for job in jobs.iter().filter_map(Weak::upgrade) {
            job.check();
        }
    }
}
