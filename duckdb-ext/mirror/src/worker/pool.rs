//! Runs the workers of many mirrors on a few threads, each of which has one connection.
//!
//! ```text
//!   Parked ── a request, a commit or a timer ──> Ready ── a free thread ──> Running ──┐
//!     ^───────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Ready workers get their [`Turn`] in order of arrival. One more thread, the watcher, polls the
//! commits and timers of the parked ones.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use maniac_disk::os::thread_cpu_time;
use maniac_disk::threads;
use maniac_duckdb_host::drop_unless_exiting;
use maniac_duckdb_host::sessions::{Lease, Sessions};
use maniac_model::error::{Error, Result};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::mirror::Mirror;
use crate::pipeline::Pipeline;
use crate::worker::thread::Worker;
use crate::worker::turn::{Turn, TurnEnd, Wakeup};

/// The watcher polls the workers that have been parked for less than `RECENT` at this interval.
const WATCH_INTERVAL: Duration = Duration::from_millis(10);
const RECENT: Duration = Duration::from_secs(10);
/// It polls all workers after this multiple of the CPU time that doing so took, or after
/// `MAX_PAUSE`.
const PAUSE_PER_CPU_TIME: u32 = 200;
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// A fixed number of threads and connections for any number of mirrors.
pub struct WorkerPool {
    sessions: Weak<Sessions>,
    queue: Arc<Queue>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// No mirror or source is called while `state` is locked.
#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
    changed: Condvar,
    /// True while more workers are ready than threads are idle.
    is_contended: Arc<AtomicBool>,
}

#[derive(Default)]
struct QueueState {
    members: HashMap<u64, Member>,
    next_id: u64,
    ready: VecDeque<(u64, Box<Worker>)>,
    idle_threads: usize,
    is_closed: bool,
}

struct Member {
    mirror: Arc<Mirror>,
    phase: Phase,
    parked_at: Instant,
}

enum Phase {
    Parked(Box<Worker>, Wakeup),
    Ready,
    /// `is_woken` records a request that the worker may not have seen.
    Running {
        is_woken: bool,
    },
}

impl WorkerPool {
    /// Starts `threads` threads, and reserves a connection for each.
    ///
    /// # Errors
    /// Fails if there are too few free connections, or if a thread cannot be started.
    pub fn start(sessions: &Arc<Sessions>, threads: usize) -> Result<WorkerPool> {
        let pool = WorkerPool {
            sessions: Arc::downgrade(sessions),
            queue: Arc::default(),
            threads: Mutex::default(),
        };
        for _ in 0..threads {
            let queue = pool.queue.clone();
            let session = sessions.lease()?;
            pool.spawn("maniac-tenants", move || queue.serve(session))?;
        }
        let queue = pool.queue.clone();
        pool.spawn("maniac-watcher", threads::restarting(move || queue.watch()))?;
        Ok(pool)
    }

    fn spawn(&self, name: &str, run: impl FnOnce() + Send + 'static) -> Result<()> {
        self.threads
            .lock()
            .push(threads::spawn(name, run).map_err(|error| Error::input(error.to_string()))?);
        Ok(())
    }

    /// Runs the worker of a mirror that has just been attached, and releases its connection.
    ///
    /// # Errors
    /// Fails if DuckDB cannot be queried for the database's file, or if the pool has been closed.
    pub fn add(&self, mirror: &Arc<Mirror>, pipeline: Pipeline) -> Result<()> {
        let closed = || {
            Error::input(format!(
                "the tenants of mirror {} have been detached",
                mirror.name
            ))
        };
        let mut worker = Box::new(Worker::new(
            &self.sessions.upgrade().ok_or_else(closed)?,
            mirror,
            pipeline,
        )?);
        // From now on, the worker uses the connection of the thread that runs it.
        drop(worker.take_session());

        let mut state = self.queue.state.lock();
        if state.is_closed {
            return Err(closed());
        }
        let id = state.next_id;
        let queue = Arc::downgrade(&self.queue);
        state.next_id += 1;
        state.members.insert(
            id,
            Member {
                mirror: mirror.clone(),
                phase: Phase::Parked(worker, Wakeup::default()),
                parked_at: Instant::now(),
            },
        );
        drop(state);

        mirror.set_waker(Box::new(move || {
            if let Some(queue) = queue.upgrade() {
                queue.wake(&[id]);
            }
        }));
        self.queue.wake(&[id]);
        Ok(())
    }

    /// Stops all mirrors and threads, and returns their connections. Calling it again does nothing.
    pub fn close(&self) {
        let mut state = self.queue.state.lock();
        state.is_closed = true;
        let mirrors: Vec<Arc<Mirror>> = state
            .members
            .values()
            .map(|member| member.mirror.clone())
            .collect();
        drop(state);
        self.queue.changed.notify_all();

        // Ask all mirrors before waiting for any, so that they stop in parallel.
        for mirror in mirrors.iter() {
            mirror.request_stop();
        }
        for mirror in mirrors.iter() {
            mirror.interrupting_views(|| mirror.stop());
        }
        // A worker's panic has been caught and reported, so ignore the result of joining.
        for thread in self.threads.lock().drain(..) {
            drop(thread.join());
        }
    }
}

impl Drop for WorkerPool {
    fn drop(&mut self) {
        self.close();
    }
}

impl QueueState {
    fn has_ended(&self) -> bool {
        self.is_closed && self.members.is_empty()
    }

    /// Queues a parked worker. A running one is marked, so that it is queued again after its turn.
    fn wake(&mut self, id: u64) {
        let Some(Member { phase, .. }) = self.members.get_mut(&id) else {
            return;
        };
        match std::mem::replace(phase, Phase::Ready) {
            Phase::Parked(worker, _) => self.ready.push_back((id, worker)),
            Phase::Ready => {}
            Phase::Running { .. } => *phase = Phase::Running { is_woken: true },
        }
    }
}

impl Queue {
    fn wake(&self, ids: &[u64]) {
        let mut state = self.state.lock();
        for id in ids.iter() {
            state.wake(*id);
        }
        self.publish(state);
    }

    /// Wakes the idle threads. If they are too few, asks the running workers to end their turns.
    fn publish(&self, state: MutexGuard<'_, QueueState>) {
        let is_contended = state.ready.len() > state.idle_threads;
        let was_contended = self.is_contended.swap(is_contended, Ordering::SeqCst);
        let running = state
            .members
            .values()
            .filter(|member| matches!(member.phase, Phase::Running { .. }));
        // Running workers may be waiting for a commit. Interrupt that wait once, when the
        // contention begins.
        let preempted: Vec<Arc<Mirror>> = if is_contended && !was_contended {
            running.map(|member| member.mirror.clone()).collect()
        } else {
            Vec::new()
        };
        if !state.ready.is_empty() {
            self.changed.notify_all();
        }
        drop(state);
        for mirror in preempted.iter() {
            mirror.source.interrupt();
        }
    }

    /// Waits for a ready worker. Returns `None` when the pool has ended.
    fn next(&self, mut state: MutexGuard<'_, QueueState>) -> Option<(u64, Box<Worker>)> {
        state.idle_threads += 1;
        self.changed.wait_while(&mut state, |state| {
            state.ready.is_empty() && !state.has_ended()
        });
        state.idle_threads -= 1;
        let Some((id, worker)) = state.ready.pop_front() else {
            // The pool has ended, so wake the other threads to let them end too.
            self.changed.notify_all();
            return None;
        };
        if let Some(member) = state.members.get_mut(&id) {
            member.phase = Phase::Running { is_woken: false };
        }
        self.publish(state);
        Some((id, worker))
    }

    /// Runs the turns of ready workers with this thread's connection, until the pool ends.
    fn serve(&self, mut session: Lease) {
        let mut state = self.state.lock();
        while let Some((id, mut worker)) = self.next(state) {
            worker.give_session(&mut session);
            let turn = Turn::new(self.is_contended.clone());
            let TurnEnd::Parked(wakeup) = worker.run(Some(turn)) else {
                worker.finish(Some(&mut session));
                // The mirror's source is closed before the queue is locked again.
                let member = self.state.lock().members.remove(&id);
                drop(member);
                state = self.state.lock();
                continue;
            };

            // Park the worker, and queue it again at once if it already has more to do.
            session = worker.take_session();
            state = self.state.lock();
            let Some(member) = state.members.get_mut(&id) else {
                continue;
            };
            let is_woken = matches!(member.phase, Phase::Running { is_woken: true });
            member.phase = Phase::Parked(worker, wakeup);
            member.parked_at = Instant::now();
            if is_woken || wakeup.at.is_some_and(|at| at <= Instant::now()) {
                state.wake(id);
            }
        }
        drop_unless_exiting(session);
    }

    /// Wakes the parked workers whose commits or timers are due, until the pool is closed.
    fn watch(&self) {
        let mut next_full_round = Instant::now();
        loop {
            let now = Instant::now();
            let start = thread_cpu_time();
            let state = self.state.lock();
            if state.is_closed {
                return;
            }
            let is_full_round = now >= next_full_round;
            // A full round polls all workers, and any other only those that were active recently.
            let polled = state
                .members
                .iter()
                .filter(|(_, member)| is_full_round || now < member.parked_at + RECENT);
            let parked = polled.filter_map(|(id, member)| match &member.phase {
                Phase::Parked(_, wakeup) => Some((*id, member.mirror.clone(), *wakeup)),
                Phase::Ready | Phase::Running { .. } => None,
            });
            let parked: Vec<_> = parked.collect();
            drop(state);

            let due = parked
                .into_iter()
                .filter(|(_, mirror, wakeup)| wakeup.is_due(mirror, now));
            self.wake(&due.map(|(id, ..)| id).collect::<Vec<_>>());
            if is_full_round {
                let cpu_time = thread_cpu_time().saturating_sub(start);
                next_full_round = now + (cpu_time * PAUSE_PER_CPU_TIME).min(MAX_PAUSE);
            }
            thread::sleep(WATCH_INTERVAL);
        }
    }
}
