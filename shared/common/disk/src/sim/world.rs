//! The simulation's scheduler and fault injection.

use std::collections::HashMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::files::Files;
use super::seeds::Random;

/// The probabilities of faults, per million calls of the disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct Chances {
    /// The calling process is killed.
    pub kill: u64,
    /// The power fails.
    pub stop: u64,
    /// An fsync fails. This rate is per million fsyncs.
    pub sync_fails: u64,
    /// The clock jumps by up to an hour, in either direction.
    pub clock_jumps: u64,
    /// Forces a crash at the call with this number, counted from 1.
    pub last_call: Option<(u64, Last)>,
}

/// The extent of a forced crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Last {
    /// The calling process is killed.
    OfProcess,
    /// The power fails.
    OfMachine,
}

/// The outcome of [`World::run`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// For each process, whether it was killed.
    pub killed: Vec<bool>,
    /// True if the power failed.
    pub stopped: bool,
}

/// The panic payload with which a killed process unwinds.
struct Kill;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Process {
    Runs,
    /// Asleep until a deadline, or until the futex at the address `word` is woken.
    Sleeps {
        until: u64,
        word: Option<usize>,
    },
    Exited,
}

/// The lock on one byte.
#[derive(Default)]
struct ByteLock {
    is_exclusive: bool,
    /// The handles that hold the lock.
    holders: Vec<u64>,
}

/// The locks of the machine, by inode and byte.
#[derive(Default)]
pub(super) struct LockTable(HashMap<(u64, u64), ByteLock>);

impl LockTable {
    /// Takes an exclusive lock on an (inode, byte). Returns false if another handle holds it.
    pub(crate) fn take(&mut self, byte: (u64, u64), handle: u64) -> bool {
        let lock = self.0.entry(byte).or_default();
        let is_free = lock.holders.iter().all(|holder| *holder == handle);
        if is_free {
            lock.is_exclusive = true;
            lock.holders = vec![handle];
        }
        is_free
    }

    /// Takes a shared lock on an (inode, byte). Does nothing if it is locked exclusively.
    pub(crate) fn share(&mut self, byte: (u64, u64), handle: u64) {
        let lock = self.0.entry(byte).or_default();
        if !lock.is_exclusive || lock.holders.is_empty() {
            lock.is_exclusive = false;
            lock.holders.retain(|holder| *holder != handle);
            lock.holders.push(handle);
        }
    }

    /// Returns true if another handle than `handle` has locked any of the bytes.
    pub(crate) fn is_held(&self, file: u64, bytes: std::ops::Range<u64>, handle: u64) -> bool {
        self.0
            .iter()
            .filter(|((inode, byte), _)| *inode == file && bytes.contains(byte))
            .flat_map(|(_, lock)| &lock.holders)
            .any(|holder| *holder != handle)
    }

    /// Releases a handle's lock on `byte`, or all of its locks if that is `None`.
    pub(crate) fn release(&mut self, handle: u64, byte: Option<u64>) {
        for ((_, at), lock) in &mut self.0 {
            if byte.is_none_or(|byte| byte == *at) {
                lock.holders.retain(|holder| *holder != handle);
            }
        }
    }
}

pub(super) struct WorldState {
    pub random: Random,
    pub files: Files,
    pub locks: LockTable,
    /// Nanoseconds of the monotonic clock.
    pub now: u64,
    pub boots: u64,
    /// The sum of all jumps of the wall clock.
    offset_ms: i64,
    handles: u64,
    processes: Vec<Process>,
    /// Marks killed processes, which unwind when they are next scheduled.
    killed: Vec<bool>,
    stopped: bool,
    running: usize,
    chances: Chances,
    calls: u64,
    /// The value of `calls` when the current run began.
    calls_before: u64,
}

impl WorldState {
    pub(crate) fn new_handle(&mut self) -> u64 {
        self.handles += 1;
        self.handles
    }

    pub(crate) fn clock_ms(&self) -> i64 {
        // The wall clock starts at an arbitrary date, in November 2023.
        1_700_000_000_000 + (self.now / 1_000_000) as i64 + self.offset_ms
    }

    pub(crate) fn fails_to_sync(&mut self) -> bool {
        let chance = self.chances.sync_fails;
        self.random.injects_fault(chance)
    }

    /// Ends a run. After a power failure, also discards unsynced data at random.
    fn after(&mut self, stopped: bool) {
        self.chances = Chances::default();
        if stopped {
            self.files.stop(&mut self.random);
            self.locks = LockTable::default();
            self.boots += 1;
        }
    }

    /// Schedules a random runnable process, advancing time until there is one.
    fn choose(&mut self) {
        loop {
            let now = self.now;
            for process in &mut self.processes {
                if matches!(process, Process::Sleeps { until, .. } if *until <= now) {
                    *process = Process::Runs;
                }
            }
            let runnable: Vec<usize> = (0..self.processes.len())
                .filter(|n| self.processes[*n] == Process::Runs)
                .collect();
            if !runnable.is_empty() {
                self.running = runnable[self.random.below(runnable.len() as u64) as usize];
                return;
            }
            let until = |process: &Process| {
                if let Process::Sleeps { until, .. } = process {
                    Some(*until)
                } else {
                    None
                }
            };
            match self.processes.iter().filter_map(until).min() {
                Some(next) => self.now = self.now.max(next),
                // All processes have exited.
                None => return,
            }
        }
    }
}

/// A simulated machine.
pub struct World {
    state: Mutex<WorldState>,
    scheduled: Condvar,
}

impl World {
    /// Creates a machine with an empty disk.
    pub fn new(seed: u64) -> Arc<World> {
        let state = WorldState {
            random: Random(seed),
            files: Files::default(),
            locks: LockTable::default(),
            now: 1_000_000_000,
            boots: 1,
            offset_ms: 0,
            handles: 0,
            processes: Vec::new(),
            killed: Vec::new(),
            stopped: false,
            running: 0,
            chances: Chances::default(),
            calls: 0,
            calls_before: 0,
        };
        Arc::new(World {
            state: Mutex::new(state),
            scheduled: Condvar::new(),
        })
    }

    /// Runs processes until all have exited or been killed. Each receives its number, for
    /// `Sim::process`. A panic in a process propagates to the caller.
    pub fn run<'a>(
        &self,
        chances: Chances,
        processes: Vec<Box<dyn FnOnce(usize) + Send + 'a>>,
    ) -> Ended {
        {
            let mut state = self.state();
            state.chances = chances;
            state.calls_before = state.calls;
            state.processes = vec![Process::Runs; processes.len()];
            state.killed = vec![false; processes.len()];
            state.stopped = false;
            state.choose();
        }
        let killed = std::thread::scope(|scope| {
            let threads: Vec<_> = processes
                .into_iter()
                .enumerate()
                .map(|(n, process)| scope.spawn(move || self.run_process(n, process)))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
                .collect()
        });
        let mut state = self.state();
        let stopped = state.stopped;
        state.after(stopped);
        Ended { killed, stopped }
    }

    /// Runs a process on its own thread once it is scheduled. Returns true if it was killed.
    fn run_process(&self, n: usize, process: impl FnOnce(usize)) -> bool {
        drop(self.wait_until_scheduled(n));
        let outcome = catch_unwind(AssertUnwindSafe(|| process(n)));

        let mut state = self.state();
        state.processes[n] = Process::Exited;
        state.choose();
        self.scheduled.notify_all();
        drop(state);

        match outcome {
            Ok(()) => false,
            Err(panic) if panic.is::<Kill>() => true,
            Err(panic) => resume_unwind(panic),
        }
    }

    /// Makes the calling thread the machine's only process, number 0, until `end`. This lets one
    /// thread simulate several machines.
    pub fn begin(&self, chances: Chances) {
        let mut state = self.state();
        state.chances = chances;
        state.running = 0;
        state.stopped = false;
        state.processes = vec![Process::Runs];
        state.killed = vec![false];
    }

    /// Runs a closure as the process of `begin`. Returns `None` if the process is killed.
    pub fn enter<T>(&self, run: impl FnOnce() -> T) -> Option<T> {
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(result) => Some(result),
            Err(panic) if panic.is::<Kill>() => None,
            Err(panic) => resume_unwind(panic),
        }
    }

    /// Disables fault injection.
    pub fn calm(&self) {
        self.state().chances = Chances::default();
    }

    /// Runs a closure with fault injection disabled.
    pub fn calmly<T>(&self, run: impl FnOnce() -> T) -> T {
        let chances = std::mem::take(&mut self.state().chances);
        let result = run();
        self.state().chances = chances;
        result
    }

    /// Kills the process of `begin`, and cuts the power if `stop` is true. `resources` are dropped
    /// without any effect on the disk.
    pub fn end<T>(&self, stop: bool, resources: T) {
        self.state().killed.fill(true);
        let unwound = catch_unwind(AssertUnwindSafe(move || {
            let _resources = resources;
            resume_unwind(Box::new(Kill))
        }));
        debug_assert!(
            unwound.is_err_and(|panic: Box<dyn std::any::Any + Send>| panic.is::<Kill>())
        );
        let mut state = self.state();
        state.processes.clear();
        // This includes locks whose handles a message or another machine's task still owns.
        state.locks.0.clear();
        let stopped = stop || state.stopped;
        state.after(stopped);
    }

    /// Returns a seeded random number below `bound`.
    pub fn below(&self, bound: u64) -> u64 {
        self.state().random.below(bound)
    }

    /// Returns the number of calls of the disk so far.
    pub fn calls(&self) -> u64 {
        self.state().calls
    }

    pub(super) fn state(&self) -> MutexGuard<'_, WorldState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_until_scheduled(&self, process: usize) -> MutexGuard<'_, WorldState> {
        let mut state = self.state();
        while state.running != process {
            state = self
                .scheduled
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
        }
        state
    }

    /// Begins a call of the disk: injects faults, then lets the scheduler switch processes.
    pub(super) fn step(&self, process: usize) -> io::Result<()> {
        let mut state = self.state();
        if process >= state.processes.len() || state.processes[process] == Process::Exited {
            // The call comes from outside of `run`, so there is nothing to schedule.
            return Ok(());
        }
        state.calls += 1;
        // Each call takes between 0.2 and 5.2 microseconds.
        state.now += 200 + state.random.below(5_000);

        let Chances {
            kill,
            stop,
            clock_jumps,
            last_call,
            ..
        } = state.chances;
        // A test may force a crash of the process or the machine at one particular call.
        let last = last_call
            .filter(|(call, _)| *call == state.calls - state.calls_before)
            .map(|(_, last)| last);
        if state.random.happens(clock_jumps) {
            // Move the wall clock by up to an hour in either direction.
            state.offset_ms += state.random.below(7_200_000) as i64 - 3_600_000;
        }
        // The rate is per million, so this happens in 2% of the calls.
        if state.random.happens(20_000) {
            // The kernel may write back dirty pages at any time.
            let WorldState { files, random, .. } = &mut *state;
            files.write_back(random);
        }
        if !state.killed[process]
            && (state.random.injects_fault(kill) || last == Some(Last::OfProcess))
        {
            state.killed[process] = true;
        }
        if state.random.injects_fault(stop) || last == Some(Last::OfMachine) {
            state.killed.fill(true);
            state.stopped = true;
            // Wake all processes, so that they unwind.
            for process in &mut state.processes {
                if *process != Process::Exited {
                    *process = Process::Runs;
                }
            }
        }
        self.yield_now(state, process)
    }

    /// Yields to the scheduler, and returns when this process is scheduled again.
    fn yield_now(&self, mut state: MutexGuard<'_, WorldState>, process: usize) -> io::Result<()> {
        // A process that unwinds runs to its end without being interrupted.
        if !std::thread::panicking() {
            state.choose();
            if state.running != process {
                self.scheduled.notify_all();
                while state.running != process {
                    state = self
                        .scheduled
                        .wait(state)
                        .unwrap_or_else(PoisonError::into_inner);
                }
            }
        }
        if state.killed[process] {
            drop(state);
            if std::thread::panicking() {
                // The destructors of a killed process must not affect the disk.
                return Err(io::Error::other("the process has been killed"));
            }
            resume_unwind(Box::new(Kill));
        }
        Ok(())
    }

    /// Lets other processes run until `duration` has passed. Returns at once outside of a run, and
    /// in a process that unwinds.
    pub(super) fn sleep(&self, process: usize, duration: Duration) {
        let mut state = self.state();
        if process < state.processes.len() && !std::thread::panicking() {
            let until = state.now.saturating_add(duration.as_nanos() as u64);
            state.processes[process] = Process::Sleeps { until, word: None };
            let _ = self.yield_now(state, process);
        }
    }

    /// Like `sleep`, but only if `word` has `value`, and `wake` can end it early.
    pub(super) fn wait(&self, process: usize, word: &AtomicU32, value: u32, timeout: Duration) {
        let mut state = self.state();
        if process < state.processes.len()
            && !std::thread::panicking()
            && word.load(SeqCst) == value
        {
            let until = state
                .now
                .saturating_add(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX / 2));
            state.processes[process] = Process::Sleeps {
                until,
                word: Some(std::ptr::from_ref(word).addr()),
            };
            let _ = self.yield_now(state, process);
        }
    }

    /// Makes up to `count` processes that wait on `word` runnable.
    pub(super) fn wake(&self, process: usize, word: &AtomicU32, count: u32) {
        {
            let mut state = self.state();
            let address = Some(std::ptr::from_ref(word).addr());
            let is_waiting = |process: &&mut Process| match process {
                Process::Sleeps { word, .. } => *word == address,
                _ => false,
            };
            let waiters = state.processes.iter_mut().filter(is_waiting);
            for waiter in waiters.take(count as usize) {
                *waiter = Process::Runs;
            }
        }
        let _ = self.step(process);
    }
}
