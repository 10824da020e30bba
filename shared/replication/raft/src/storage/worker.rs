//! The worker that performs a node's blocking disk operations.

use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use maniac_disk::threads;
use parking_lot::Mutex;

/// A blocking disk operation.
pub type Job = Box<dyn FnOnce() + Send>;

/// Runs jobs one at a time in submission order, so that a vote never becomes durable before the
/// entries written earlier.
pub trait Worker: Send + Sync {
    /// Queues a job without waiting for it.
    fn submit(&self, job: Job);
}

/// A [`Worker`] with its own thread, which exits after this handle is dropped.
pub struct WorkerThread {
    jobs: mpsc::Sender<Job>,
    /// The start of the job that is running.
    busy_since: Arc<Mutex<Option<Instant>>>,
}

impl WorkerThread {
    /// Spawns the thread.
    ///
    /// # Errors
    /// Fails if the operating system cannot create a thread.
    pub fn new() -> io::Result<WorkerThread> {
        let (sender, jobs) = mpsc::channel::<Job>();
        let busy_since = Arc::<Mutex<Option<Instant>>>::default();
        let worker = WorkerThread {
            jobs: sender,
            busy_since: busy_since.clone(),
        };
        let run = move || {
            for job in jobs {
                *busy_since.lock() = Some(Instant::now());
                job();
                *busy_since.lock() = None;
            }
        };
        threads::spawn("maniac-raft-disk", run)?;
        Ok(worker)
    }

    /// Returns for how long the current job has been running, or zero if the thread is idle.
    pub(crate) fn job_time(&self) -> Duration {
        let busy_since = *self.busy_since.lock();
        busy_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Worker for WorkerThread {
    fn submit(&self, job: Job) {
        // If the thread is gone, the job's owner learns it from its dropped channel.
        let _ = self.jobs.send(job);
    }
}

/// Runs a job on the worker and awaits its result.
pub(crate) async fn run<T: Send + 'static>(
    worker: &dyn Worker,
    job: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, outcome) = oneshot::channel();
    worker.submit(Box::new(move || {
        // The caller may have been cancelled, so ignore a failed send.
        let _ = sender.send(job());
    }));
    outcome.await.unwrap_or_else(|_| {
        Err(io::Error::other(
            "the thread that writes to the disk has ended",
        ))
    })
}
