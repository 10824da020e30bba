//! Shows other processes that a capture is working, while one of its steps takes long.
//!
//! The evidence is the CPU time of the step's thread. It advances with each slow write and each
//! attempt to take a lock, and stands still if the thread is suspended or stuck in a system call.

use std::sync::Arc;
use std::time::Duration;

use maniac_disk::os::ThreadClock;
use parking_lot::Mutex;

use crate::scheduler::PeriodicCheck;
use crate::status_file::StatusFile;

pub(crate) struct Heartbeat {
    status: Arc<StatusFile>,
    step: Mutex<Option<RunningStep>>,
}

struct RunningStep {
    clock: ThreadClock,
    /// The thread's CPU time at the last check during this step.
    cpu_time: Option<Duration>,
}

impl Heartbeat {
    pub(crate) fn new(status: Arc<StatusFile>) -> Arc<Heartbeat> {
        Arc::new(Heartbeat {
            status,
            step: Mutex::new(None),
        })
    }

    /// Watches the calling thread until `step` returns.
    pub(crate) fn during<T>(&self, step: impl FnOnce() -> T) -> T {
        *self.step.lock() = ThreadClock::current().map(|clock| RunningStep {
            clock,
            cpu_time: None,
        });
        let result = step();
        *self.step.lock() = None;
        result
    }
}

impl PeriodicCheck for Heartbeat {
    fn check(self: Arc<Self>) {
        let has_worked = match &mut *self.step.lock() {
            Some(step) => {
                let earlier = std::mem::replace(&mut step.cpu_time, step.clock.read());
                // The first check during a step has no earlier time to compare with.
                earlier.is_some() && earlier < step.cpu_time
            }
            None => false,
        };
        if has_worked && let Err(error) = self.status.record_work() {
            tracing::warn!(%error, "cannot update the capture's state");
        }
    }
}
