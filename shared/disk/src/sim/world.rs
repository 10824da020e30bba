//! Whose turn it is, and what goes wrong.

use std::collections::HashMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::files::Files;
use super::seeds::Random;

/// How likely things are, of a million calls.
#[derive(Clone, Copy, Debug, Default)]
pub struct Chances {
    /// The process that calls is killed.
    pub kill: u64,
    /// The whole machine stops.
    pub stop: u64,
    /// An fsync fails; of a million of these.
    pub sync_fails: u64,
    /// The clock jumps by up to an hour, in either direction.
    pub clock_jumps: u64,
    /// The call of this number, from 1 on, is the last one.
    pub last_call: Option<(u64, Last)>,
}

/// Of what a call is the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Last {
    /// Of the process that makes it, which is killed.
    OfProcess,
    /// Of the whole machine.
    OfMachine,
}

/// How processes came to their end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// Which of them were killed.
    pub killed: Vec<bool>,
    /// The machine has stopped.
    pub stopped: bool,
}

/// What a killed process unwinds with.
struct Kill;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Process {
    Runs,
    /// Until a moment, or until it is woken at a word.
    Sleeps {
        until: u64,
        word: Option<usize>,
    },
    Over,
}

/// Who holds which byte of which file; by handle.
#[derive(Default)]
pub(super) struct LockTable(HashMap<(u64, u64), (bool, Vec<u64>)>);

impl LockTable {
    pub fn take(&mut self, byte: (u64, u64), handle: u64) -> bool {
        let (alone, holders) = self.0.entry(byte).or_default();
        let free = holders.iter().all(|holder| *holder == handle);
        if free {
            (*alone, *holders) = (true, vec![handle]);
        }
        free
    }

    pub fn share(&mut self, byte: (u64, u64), handle: u64) {
        let (alone, holders) = self.0.entry(byte).or_default();
        if !*alone || holders.is_empty() {
            *alone = false;
            holders.retain(|holder| *holder != handle);
            holders.push(handle);
        }
    }

    pub fn is_held(&self, file: u64, bytes: std::ops::Range<u64>, handle: u64) -> bool {
        let locks = self.0.iter().filter(|((of, byte), _)| *of == file && bytes.contains(byte));
        locks.flat_map(|(_, (_, holders))| holders).any(|holder| *holder != handle)
    }

    /// One byte of a handle, or all.
    pub fn release(&mut self, handle: u64, byte: Option<u64>) {
        for ((_, at), (_, holders)) in &mut self.0 {
            if byte.is_none_or(|byte| byte == *at) {
                holders.retain(|holder| *holder != handle);
            }
        }
    }
}

pub(super) struct State {
    pub random: Random,
    pub files: Files,
    pub locks: LockTable,
    /// Nanoseconds of the monotonic clock.
    pub now: u64,
    pub boots: u64,
    /// What is to be added to it for the clock's time.
    offset_ms: i64,
    handles: u64,
    processes: Vec<Process>,
    /// Processes that have been killed, and have to notice.
    killed: Vec<bool>,
    stopped: bool,
    running: usize,
    chances: Chances,
    calls: u64,
    /// Calls before the processes that run began.
    calls_before: u64,
}

impl State {
    pub fn new_handle(&mut self) -> u64 {
        self.handles += 1;
        self.handles
    }

    pub fn clock_ms(&self) -> i64 {
        1_700_000_000_000 + (self.now / 1_000_000) as i64 + self.offset_ms
    }

    pub fn fails_to_sync(&mut self) -> bool {
        let chance = self.chances.sync_fails;
        self.random.happens(chance)
    }

    /// All processes are over. If the machine has stopped, what was not on disk may be gone.
    fn after(&mut self, stopped: bool) {
        self.chances = Chances::default();
        if stopped {
            self.files.stop(&mut self.random);
            self.locks = LockTable::default();
            self.boots += 1;
        }
    }

    /// Gives the turn to somebody who can run, and lets time pass until there is one.
    fn choose(&mut self) {
        loop {
            let now = self.now;
            for process in &mut self.processes {
                if matches!(process, Process::Sleeps { until, .. } if *until <= now) {
                    *process = Process::Runs;
                }
            }
            let able: Vec<usize> = (0..self.processes.len()).filter(|n| self.processes[*n] == Process::Runs).collect();
            if !able.is_empty() {
                self.running = able[self.random.below(able.len() as u64) as usize];
                return;
            }
            let until =
                |process: &Process| if let Process::Sleeps { until, .. } = process { Some(*until) } else { None };
            match self.processes.iter().filter_map(until).min() {
                Some(next) => self.now = self.now.max(next),
                // All are over.
                None => return,
            }
        }
    }
}

/// The machine.
pub struct World {
    state: Mutex<State>,
    turn: Condvar,
}

impl World {
    pub fn new(seed: u64) -> Arc<World> {
        let state = State {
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
        Arc::new(World { state: Mutex::new(state), turn: Condvar::new() })
    }

    /// Runs processes until all have ended, and says how. If the machine stops, all are killed, and what was not on disk may
    /// be gone, or not.
    ///
    /// Each process is given its number, for `Sim::new`. One that panics takes the test with it.
    pub fn run<'a>(&self, chances: Chances, processes: Vec<Box<dyn FnOnce(usize) + Send + 'a>>) -> Ended {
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
                .map(|(n, process)| {
                    scope.spawn(move || {
                        drop(self.until_turn(n));
                        let outcome = catch_unwind(AssertUnwindSafe(|| process(n)));
                        let mut state = self.state();
                        state.processes[n] = Process::Over;
                        state.choose();
                        self.turn.notify_all();
                        drop(state);
                        match outcome {
                            Ok(()) => false,
                            Err(panic) if panic.is::<Kill>() => true,
                            Err(panic) => resume_unwind(panic),
                        }
                    })
                })
                .collect();
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
        });
        let mut state = self.state();
        let stopped = state.stopped;
        state.after(stopped);
        Ended { killed, stopped }
    }

    /// Makes whoever calls the machine's only process, number 0, until `end`. A simulation of several machines takes turns
    /// with them on one thread.
    pub fn begin(&self, chances: Chances) {
        let mut state = self.state();
        (state.chances, state.running, state.stopped) = (chances, 0, false);
        (state.processes, state.killed) = (vec![Process::Runs], vec![false]);
    }

    /// Does something as that process. Nothing comes back if the process is killed on the way.
    pub fn enter<T>(&self, run: impl FnOnce() -> T) -> Option<T> {
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(done) => Some(done),
            Err(panic) if panic.is::<Kill>() => None,
            Err(panic) => resume_unwind(panic),
        }
    }

    /// Nothing goes wrong from now on.
    pub fn calm(&self) {
        self.state().chances = Chances::default();
    }

    /// Does something that does not go wrong.
    pub fn calmly<T>(&self, run: impl FnOnce() -> T) -> T {
        let chances = std::mem::take(&mut self.state().chances);
        let done = run();
        self.state().chances = chances;
        done
    }

    /// Ends that process, or the whole machine, at once. What the process `had` goes without a call of the disk.
    pub fn end<T>(&self, stop: bool, had: T) {
        self.state().killed.fill(true);
        let unwound = catch_unwind(AssertUnwindSafe(move || {
            let _had = had;
            resume_unwind(Box::new(Kill))
        }));
        debug_assert!(unwound.is_err_and(|panic: Box<dyn std::any::Any + Send>| panic.is::<Kill>()));
        let mut state = self.state();
        state.processes.clear();
        // Also those of files that a message on its way, or another machine's task, still refers to.
        state.locks.0.clear();
        let stopped = stop || state.stopped;
        state.after(stopped);
    }

    /// A number below `bound`, by the seed.
    pub fn below(&self, bound: u64) -> u64 {
        self.state().random.below(bound)
    }

    /// Calls that processes made so far.
    pub fn calls(&self) -> u64 {
        self.state().calls
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn until_turn(&self, process: usize) -> MutexGuard<'_, State> {
        let mut state = self.state();
        while state.running != process {
            state = self.turn.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state
    }

    /// A call of the disk: something may go wrong, others may come first.
    pub(super) fn step(&self, process: usize) -> io::Result<()> {
        let mut state = self.state();
        if process >= state.processes.len() || state.processes[process] == Process::Over {
            // Outside of `run`.
            return Ok(());
        }
        state.calls += 1;
        state.now += 200 + state.random.below(5_000);
        let Chances { kill, stop, clock_jumps, last_call, .. } = state.chances;
        let last = last_call.filter(|(call, _)| *call == state.calls - state.calls_before).map(|(_, last)| last);
        if state.random.happens(clock_jumps) {
            state.offset_ms += state.random.below(7_200_000) as i64 - 3_600_000;
        }
        if state.random.happens(20_000) {
            // The system writes back as it likes.
            let State { files, random, .. } = &mut *state;
            files.write_back(random);
        }
        if !state.killed[process] && (state.random.happens(kill) || last == Some(Last::OfProcess)) {
            state.killed[process] = true;
        }
        if state.random.happens(stop) || last == Some(Last::OfMachine) {
            state.killed.fill(true);
            state.stopped = true;
            // Nobody is asleep any more.
            state.processes.iter_mut().filter(|process| **process != Process::Over).for_each(|it| *it = Process::Runs);
        }
        self.hand_over(state, process)
    }

    /// Lets somebody else run, and comes back when it is this one's turn again.
    fn hand_over(&self, mut state: MutexGuard<'_, State>, process: usize) -> io::Result<()> {
        if !std::thread::panicking() {
            state.choose();
            if state.running != process {
                self.turn.notify_all();
                while state.running != process {
                    state = self.turn.wait(state).unwrap_or_else(PoisonError::into_inner);
                }
            }
        }
        if state.killed[process] {
            drop(state);
            if std::thread::panicking() {
                // What is dropped on the way out does nothing any more.
                return Err(io::Error::other("the process has been killed"));
            }
            resume_unwind(Box::new(Kill));
        }
        Ok(())
    }

    pub(super) fn sleep(&self, process: usize, duration: Duration) {
        let mut state = self.state();
        if process < state.processes.len() && !std::thread::panicking() {
            let until = state.now.saturating_add(duration.as_nanos() as u64);
            state.processes[process] = Process::Sleeps { until, word: None };
            let _ = self.hand_over(state, process);
        }
    }

    pub(super) fn wait(&self, process: usize, word: &AtomicU32, value: u32, timeout: Duration) {
        let mut state = self.state();
        if process < state.processes.len() && !std::thread::panicking() && word.load(SeqCst) == value {
            let until = state.now.saturating_add(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX / 2));
            state.processes[process] = Process::Sleeps { until, word: Some(std::ptr::from_ref(word).addr()) };
            let _ = self.hand_over(state, process);
        }
    }

    pub(super) fn wake(&self, process: usize, word: &AtomicU32, count: u32) {
        {
            let mut state = self.state();
            let address = Some(std::ptr::from_ref(word).addr());
            let waits = |it: &&mut Process| matches!(it, Process::Sleeps { word, .. } if *word == address);
            state.processes.iter_mut().filter(waits).take(count as usize).for_each(|it| *it = Process::Runs);
        }
        let _ = self.step(process);
    }
}
