//! Gives DuckDB's workers something to wait for, so that a statement is run by the thread that has asked for it, and by no other.
//!
//! DuckDB has no setting of a connection for that. The workers take the tasks of a query over `_maniac_hold`, and wait in them.

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::loans::Loan;
use super::session::{Pending, Session};
use crate::error::Result;

/// Where workers wait.
pub struct Barrier {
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
        Barrier { until, waiting: Mutex::default(), changed: Condvar::new() }
    }

    fn await_arrivals(&self, workers: usize, patience: Duration) {
        let mut waiting = self.waiting.lock();
        self.changed.wait_while_for(&mut waiting, |waiting| waiting.arrived < workers, patience);
    }

    pub(super) fn wait(&self) {
        let mut waiting = self.waiting.lock();
        waiting.arrived += 1;
        self.changed.notify_all();
        while !waiting.released && !self.changed.wait_until(&mut waiting, self.until).timed_out() {}
    }

    fn release(&self) {
        self.waiting.lock().released = true;
        self.changed.notify_all();
    }
}

/// Workers that wait; they are let go when it is dropped.
pub struct Hold {
    barrier: Arc<Barrier>,
    pending: Option<Pending>,
    _loan: Loan,
    _session: Box<dyn Deref<Target = Session> + Send>,
}

impl Hold {
    /// Has the workers wait, for `limit` at most. Those that have other work get `patience` to come; later ones may take any task.
    pub fn begin(
        session: Box<dyn Deref<Target = Session> + Send>,
        patience: Duration,
        limit: Duration,
    ) -> Result<Hold> {
        let threads = session.value("SELECT current_setting('threads')::VARCHAR")?;
        let workers = threads.and_then(|threads| threads.parse::<usize>().ok()).unwrap_or(1).saturating_sub(1);
        let barrier = Arc::new(Barrier::new(Instant::now() + limit));
        let loan = session.lend(barrier.clone());
        let pending = session.start(&format!("SELECT count(*) FROM _maniac_hold({})", loan.number))?;
        barrier.await_arrivals(workers, patience);
        Ok(Hold { barrier, pending: Some(pending), _loan: loan, _session: session })
    }

    /// How much longer the workers wait.
    pub fn left(&self) -> Duration {
        self.barrier.until.saturating_duration_since(Instant::now())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.barrier.release();
        // The query ends before its session goes back; what it says is of no use.
        drop(self.pending.take().map(|pending| pending.finish("_maniac_hold")));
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
        // Whoever comes later does not wait.
        barrier.wait();
    }

    #[test]
    fn nobody_waits_for_a_call_that_does_not_come() {
        let barrier = Barrier::new(Instant::now());
        barrier.wait();
        barrier.await_arrivals(2, Duration::ZERO);
        assert!(!barrier.waiting.lock().released);
    }
}
