//! A single-threaded runtime with a seeded scheduler. Time advances only when no task is runnable.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::io;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_channel::oneshot;
use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot, TokioWatch};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The machine that a task runs on, or `None` for a task of the test itself.
pub(crate) type Owner = Option<usize>;

pub(crate) struct Task {
    owner: Owner,
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
}

struct Schedule {
    now: u64,
    random: SmallRng,
    tasks: BTreeMap<u64, Task>,
    /// Wakers by the time that they wait for.
    timers: BTreeMap<(u64, u64), Waker>,
    numbers: u64,
}

thread_local! {
    static SCHEDULE: RefCell<Option<Schedule>> = const { RefCell::new(None) };
    static OWNER: Cell<Owner> = const { Cell::new(None) };
    /// Runnable tasks, sorted by id because the order of wake-ups is not deterministic.
    static READY: RefCell<Arc<Mutex<BTreeSet<u64>>>> = RefCell::default();
}

fn with<T>(run: impl FnOnce(&mut Schedule) -> T) -> T {
    SCHEDULE.with_borrow_mut(|schedule| run(schedule.as_mut().expect("inside of a simulation")))
}

/// Starts a new simulation on this thread.
pub(crate) fn begin(seed: u64) {
    let schedule = Schedule {
        now: 1,
        random: SmallRng::seed_from_u64(seed),
        tasks: BTreeMap::new(),
        timers: BTreeMap::new(),
        numbers: 0,
    };
    READY.with_borrow_mut(|ready| *ready = Arc::default());
    let before = SCHEDULE.replace(Some(schedule));
    drop(before);
}

/// Drops the remaining tasks and ends the simulation.
pub(crate) fn end() {
    while let Some((_, task)) = with(|schedule| schedule.tasks.pop_first()) {
        drop(task);
    }
    drop(SCHEDULE.take());
}

pub(crate) fn now() -> Duration {
    Duration::from_nanos(with(|schedule| schedule.now))
}

/// Returns a seeded random number below `bound`.
pub(crate) fn below(bound: u64) -> u64 {
    with(|schedule| schedule.random.random_range(0..bound))
}

struct Ready {
    task: u64,
    ready: Arc<Mutex<BTreeSet<u64>>>,
}

impl Wake for Ready {
    fn wake(self: Arc<Self>) {
        self.ready.lock().unwrap().insert(self.task);
    }
}

fn waker(task: u64) -> Waker {
    READY.with_borrow(|ready| {
        Waker::from(Arc::new(Ready {
            task,
            ready: ready.clone(),
        }))
    })
}

/// Spawns a task on a machine.
pub(crate) fn spawn_on<T: Send + 'static>(
    owner: Owner,
    future: impl Future<Output = T> + Send + 'static,
) -> Join<T> {
    let (sender, outcome) = oneshot::channel();
    let future = Box::pin(async move {
        let _ = sender.send(future.await);
    });
    let number = with(|schedule| {
        schedule.numbers += 1;
        schedule
            .tasks
            .insert(schedule.numbers, Task { owner, future });
        schedule.numbers
    });
    waker(number).wake();
    Join(outcome)
}

/// Takes the tasks of a machine that has stopped.
pub(crate) fn tasks_of(owner: usize) -> Vec<Task> {
    with(|schedule| {
        let is_on_machine = |task: &Task| task.owner == Some(owner);
        let numbers: Vec<u64> = schedule
            .tasks
            .iter()
            .filter(|(_, task)| is_on_machine(task))
            .map(|(n, _)| *n)
            .collect();
        numbers
            .into_iter()
            .filter_map(|n| schedule.tasks.remove(&n))
            .collect()
    })
}

/// Runs tasks for `duration`. Each poll of a machine's task is passed to `enter`, which skips it if
/// the machine has stopped.
pub(crate) fn run_for(duration: Duration, enter: &mut dyn FnMut(usize, &mut dyn FnMut())) {
    let until = with(|schedule| schedule.now) + duration.as_nanos() as u64;
    let ready = READY.with_borrow(Clone::clone);
    loop {
        let ready_count = ready.lock().unwrap().len() as u64;
        if ready_count == 0 {
            // No task can run, so the time advances to the next timer.
            let next = with(|schedule| schedule.timers.first_key_value().map(|((at, _), _)| *at));
            let Some(next) = next.filter(|next| *next <= until) else {
                break;
            };
            let waker = with(|schedule| {
                schedule.now = schedule.now.max(next);
                schedule.timers.pop_first().expect("there is one").1
            });
            waker.wake();
            continue;
        }

        // Poll one of the runnable tasks, chosen at random.
        let chosen = below(ready_count) as usize;
        let number = *ready
            .lock()
            .unwrap()
            .iter()
            .nth(chosen)
            .expect("there are as many");
        ready.lock().unwrap().remove(&number);
        // The task may have finished, or its machine may have stopped.
        let Some(mut task) = with(|schedule| schedule.tasks.remove(&number)) else {
            continue;
        };
        let waker = waker(number);
        let mut done = false;
        let mut step = || {
            done = task
                .future
                .as_mut()
                .poll(&mut Context::from_waker(&waker))
                .is_ready();
        };
        OWNER.set(task.owner);
        match task.owner {
            Some(owner) => enter(owner, &mut step),
            None => step(),
        }
        OWNER.set(None);
        if !done {
            with(|schedule| schedule.tasks.insert(number, task));
        }
    }
    with(|schedule| schedule.now = schedule.now.max(until));
}

pub(crate) struct Join<T>(oneshot::Receiver<T>);

impl<T> Future for Join<T> {
    type Output = Result<T, Gone>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_err(|_| Gone)
    }
}

/// The error of a task whose machine has stopped.
#[derive(Debug)]
pub(crate) struct Gone;

impl fmt::Display for Gone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the task is gone")
    }
}

impl std::error::Error for Gone {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SimInstant(u64);

impl Add<Duration> for SimInstant {
    type Output = SimInstant;

    fn add(self, duration: Duration) -> SimInstant {
        SimInstant(self.0.saturating_add(duration.as_nanos() as u64))
    }
}

impl Sub<Duration> for SimInstant {
    type Output = SimInstant;

    fn sub(self, duration: Duration) -> SimInstant {
        SimInstant(self.0.saturating_sub(duration.as_nanos() as u64))
    }
}

impl Sub for SimInstant {
    type Output = Duration;

    fn sub(self, other: SimInstant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(other.0))
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl openraft_rt::Instant for SimInstant {
    fn checked_add(&self, duration: Duration) -> Option<SimInstant> {
        self.0
            .checked_add(duration.as_nanos().try_into().ok()?)
            .map(SimInstant)
    }

    fn checked_sub(&self, duration: Duration) -> Option<SimInstant> {
        self.0
            .checked_sub(duration.as_nanos().try_into().ok()?)
            .map(SimInstant)
    }

    fn now() -> SimInstant {
        SimInstant(with(|schedule| schedule.now))
    }
}

pub(crate) struct Sleep {
    until: SimInstant,
    timer: Option<(u64, u64)>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        with(|schedule| {
            if let Some(timer) = self.timer.take() {
                schedule.timers.remove(&timer);
            }
            if schedule.now >= self.until.0 {
                return Poll::Ready(());
            }
            schedule.numbers += 1;
            let timer = (self.until.0, schedule.numbers);
            schedule.timers.insert(timer, context.waker().clone());
            self.timer = Some(timer);
            Poll::Pending
        })
    }
}

pub(crate) fn sleep(duration: Duration) -> Sleep {
    Sleep {
        until: <SimInstant as openraft_rt::Instant>::now() + duration,
        timer: None,
    }
}

pub(crate) fn timeout<F: Future>(duration: Duration, future: F) -> Timeout<F> {
    Timeout {
        future: Box::pin(future),
        sleep: sleep(duration),
    }
}

pub(crate) struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(done) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(done));
        }
        Pin::new(&mut self.sleep)
            .poll(context)
            .map(|()| Err(Elapsed))
    }
}

#[derive(Debug)]
pub(crate) struct Elapsed;

impl fmt::Display for Elapsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the time is over")
    }
}

/// The simulated runtime for openraft.
#[derive(Debug)]
pub(crate) struct Simulated;

impl AsyncRuntime for Simulated {
    type JoinError = Gone;
    type JoinHandle<T: Send + 'static> = Join<T>;
    type Sleep = Sleep;
    type Instant = SimInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, F: Future<Output = R> + Send> = Timeout<F>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = TokioMpsc;
    type Watch = TokioWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: Send + 'static> = TokioMutex<T>;

    fn spawn<F>(future: F) -> Join<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        spawn_on(OWNER.get(), future)
    }

    fn sleep(duration: Duration) -> Sleep {
        sleep(duration)
    }

    fn sleep_until(until: SimInstant) -> Sleep {
        Sleep { until, timer: None }
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Timeout<F> {
        timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(until: SimInstant, future: F) -> Timeout<F> {
        Timeout {
            future: Box::pin(future),
            sleep: Sleep { until, timer: None },
        }
    }

    fn is_panic(_: &Gone) -> bool {
        false
    }

    fn thread_rng() -> SmallRng {
        SmallRng::seed_from_u64(below(u64::MAX))
    }

    fn new(_: usize) -> Simulated {
        Simulated
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, _: F) -> T {
        unreachable!("a simulation waits for nothing but its end")
    }

    async fn spawn_blocking<F, T>(job: F) -> io::Result<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        sleep(Duration::from_micros(below(2_000))).await;
        Ok(job())
    }
}
