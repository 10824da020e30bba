//! Parks DuckDB's worker threads, so that a statement runs only on the thread that issued it.
//!
//! DuckDB has no per-connection setting for this. The workers take the tasks of a query over
//! `_maniac_hold` and block in them.

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::handles::Handle;
use super::session::{Pending, Session};
use maniac_model::error::Result;
use maniac_model::sql::sql;

/// The barrier at which parked workers block.
pub(crate) struct Barrier {
    /// The time at which the workers resume even if they have not been released.
    until: Instant,
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Default)]
struct Waiting {
    arrived: usize,
    released: bool,
}

impl Barrier {
    fn new(until: Instant) -> Barrier {
        Barrier {
            until,
            waiting: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Waits until `workers` threads are in `wait`, or until the timeout.
    fn await_arrivals(&self, workers: usize, timeout: Duration) {
        let mut waiting = self.waiting.lock();
        self.changed
            .wait_while_for(&mut waiting, |waiting| waiting.arrived < workers, timeout);
    }

    /// Blocks a worker until `release` is called or the time is up.
    pub(super) fn wait(&self) {
        let mut waiting = self.waiting.lock();
        waiting.arrived += 1;
        self.changed.notify_all();
        while !waiting.released {
            let wakeup = self.changed.wait_until(&mut waiting, self.until);
            if wakeup.timed_out() {
                break;
            }
        }
    }

    fn release(&self) {
        self.waiting.lock().released = true;
        self.changed.notify_all();
    }
}

/// Keeps DuckDB's workers parked until it is dropped.
pub(crate) struct Hold {
    barrier: Arc<Barrier>,
    /// The query in whose tasks the workers block.
    pending: Option<Pending>,
    _handle: Handle,
    _session: Box<dyn Deref<Target = Session> + Send>,
}

impl Hold {
    /// Parks the workers for at most `limit`. Busy workers get `timeout` to arrive; later ones may
    /// take any task.
    ///
    /// # Errors
    /// Fails if DuckDB cannot start the parking query.
    pub(crate) fn begin(
        session: Box<dyn Deref<Target = Session> + Send>,
        timeout: Duration,
        limit: Duration,
    ) -> Result<Hold> {
        let threads =
            session.parsed_value::<usize>(&sql!("SELECT current_setting('threads')::VARCHAR"))?;
        // The setting counts the calling thread too.
        let workers = threads.unwrap_or(1).saturating_sub(1);
        let barrier = Arc::new(Barrier::new(Instant::now() + limit));
        // The query finds the barrier by this handle's number.
        let handle = session.register(barrier.clone());
        let pending = session.start(&sql!(
            "SELECT count(*) FROM _maniac_hold({})",
            handle.number
        ))?;
        barrier.await_arrivals(workers, timeout);
        Ok(Hold {
            barrier,
            pending: Some(pending),
            _handle: handle,
            _session: session,
        })
    }

    /// Returns the time until the workers resume by themselves.
    pub(crate) fn remaining(&self) -> Duration {
        self.barrier.until.saturating_duration_since(Instant::now())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.barrier.release();
        // The query must end before its connection returns to the pool. Its result is irrelevant.
        if let Some(pending) = self.pending.take() {
            drop(pending.finish("_maniac_hold"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn workers_wait_until_they_are_released() {
        let barrier = Barrier::new(Instant::now() + Duration::from_secs(3600));
        thread::scope(|scope| {
            let workers = [0, 1].map(|_| scope.spawn(|| barrier.wait()));
            while barrier.waiting.lock().arrived < 2 {
                thread::yield_now();
            }
            assert!(workers.iter().all(|worker| !worker.is_finished()));
            barrier.release();
        });
        // A worker that arrives later does not wait.
        barrier.wait();
    }

    #[test]
    fn barrier_times_out() {
        let barrier = Barrier::new(Instant::now());
        barrier.wait();
        barrier.await_arrivals(2, Duration::ZERO);
        assert!(!barrier.waiting.lock().released);
    }
}
