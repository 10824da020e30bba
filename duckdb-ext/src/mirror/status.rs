//! What SQL sees and asks of a mirror: shared between its thread and the functions.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use maniac_base::Version;
use parking_lot::{Condvar, Mutex};

use super::report::{Report, State};
use crate::apply::Applier;
use crate::error::{Error, Result};
use crate::host::{Activity, Args};
use crate::load::copy::Tally;
use crate::sessions::Sessions;
use crate::source::{Identity, Source};
use crate::target::Target;
use crate::target::tiering::Link;

/// The longest time between two batches that a mirror chooses by itself.
pub const LONGEST_PERIOD: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Settings {
    /// Commits that one batch may hold while the mirror keeps up.
    pub batch_size: usize,
    /// The least time between two batches, in which commits gather; zero applies each commit at once. `None` leaves it to
    /// the mirror.
    pub batch_timeout: Option<Duration>,
    /// Whether small batches may go past DuckLake into a lake's catalog.
    pub direct_writes: bool,
}

impl Settings {
    pub fn is_streaming(&self) -> bool {
        self.batch_timeout == Some(Duration::ZERO)
    }

    /// Whether the user has asked for less lag than a mirror may have by itself.
    pub fn wants_low_lag(&self) -> bool {
        self.batch_timeout.is_some_and(|timeout| timeout < LONGEST_PERIOD)
    }
}

/// What the user wants of the thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    Run,
    Pause,
    Stop,
}

/// What a call has the mirror's thread do between two batches.
pub type Errand = Box<dyn FnOnce(&mut Applier) + Send>;

/// What a mirror is of a tiered one.
pub enum Half {
    /// The one that has the name, with the other.
    Hot(Arc<Link>, Arc<Mirror>),
    Lake(Arc<Link>),
}

pub struct Mirror {
    pub name: String,
    pub location: String,
    pub branch: String,
    pub target: Target,
    settings: Mutex<Settings>,
    pub source: Arc<dyn Source>,
    /// For a target in a lake, what is held while at work there.
    pub turn: Option<Arc<Mutex<()>>>,
    pub half: Option<Half>,
    /// The arguments with which `maniac_resync` attaches it again.
    pub arguments: OnceLock<Args>,
    /// Names the materialized view that the thread is computing. Set when the thread starts.
    pub activity: OnceLock<Arc<Activity>>,
    inner: Mutex<Inner>,
    changed: Condvar,
}

struct Inner {
    wish: Wish,
    /// Somebody waits for this version: apply up to it without waiting for company.
    urgent: Version,
    report: Report,
    /// Somebody waits: what failed is tried again at once.
    hurry: bool,
    /// Those that calls wait for.
    errands: VecDeque<Errand>,
    thread: Option<JoinHandle<()>>,
}

impl Inner {
    fn is_urgent(&self) -> bool {
        self.urgent > self.report.complete
    }

    fn is_called(&self) -> bool {
        self.wish != Wish::Run || !self.errands.is_empty()
    }
}

impl Mirror {
    pub fn new(
        name: String,
        target: Target,
        settings: Settings,
        source: Arc<dyn Source>,
        turn: Option<Arc<Mutex<()>>>,
        half: Option<Half>,
    ) -> Mirror {
        let Identity { location, branch, .. } = source.identity();
        Mirror {
            name,
            location,
            branch,
            target,
            settings: Mutex::new(settings),
            source,
            turn,
            half,
            activity: OnceLock::new(),
            arguments: OnceLock::new(),
            inner: Mutex::new(Inner {
                wish: Wish::Run,
                urgent: Version(0),
                hurry: false,
                report: Report::new(),
                errands: VecDeque::new(),
                thread: None,
            }),
            changed: Condvar::new(),
        }
    }

    /// If it is the hot half of a tiered mirror: what it shares with the other one, and that.
    pub fn tiers(&self) -> Option<(&Arc<Link>, &Arc<Mirror>)> {
        match &self.half {
            Some(Half::Hot(link, lake)) => Some((link, lake)),
            _ => None,
        }
    }

    /// What it has in a lake: itself, or its other half.
    pub fn in_lake(&self) -> Option<&Mirror> {
        self.tiers().map(|(_, lake)| &**lake).or(self.target.lake.then_some(self))
    }

    pub fn settings(&self) -> Settings {
        *self.settings.lock()
    }

    pub fn set(&self, settings: Settings) {
        *self.settings.lock() = settings;
    }

    pub fn report(&self) -> Report {
        self.inner.lock().report.clone()
    }

    pub fn wish(&self) -> Wish {
        self.inner.lock().wish
    }

    /// Does what needs DuckDB; breaks instead when the process is ending.
    pub fn at_work<T>(
        &self,
        sessions: &Weak<Sessions>,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<ControlFlow<(), T>> {
        let _turn = self.turn.as_ref().map(|turn| turn.lock());
        let Some(sessions) = sessions.upgrade() else { return Ok(ControlFlow::Break(())) };
        let Some(_work) = sessions.work() else { return Ok(ControlFlow::Break(())) };
        work().map(ControlFlow::Continue)
    }

    pub fn is_urgent(&self) -> bool {
        self.inner.lock().is_urgent()
    }

    /// The thread begins to apply what is there.
    pub fn begin(&self) {
        self.inner.lock().report.begin();
    }

    /// Changes the report and wakes those that wait for it.
    pub fn update(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.inner.lock().report);
        self.changed.notify_all();
    }

    pub fn set_thread(&self, thread: JoinHandle<()>) {
        self.inner.lock().thread = Some(thread);
    }

    /// The state of a mirror that has everything up to `complete` and whose thread has yet to look.
    pub fn beginning(&self, complete: Version) -> State {
        match self.source.head() {
            Ok(head) if head <= complete => State::Streaming,
            // What is wrong with the source is for the thread to meet and report.
            Ok(_) | Err(_) => State::CatchingUp,
        }
    }

    /// Pauses or resumes; the thread follows after the batch under way.
    pub fn ask(&self, wish: Wish) -> Result<()> {
        let beginning = self.beginning(self.report().complete);
        {
            let mut inner = self.inner.lock();
            if inner.report.state == State::Detached || inner.report.state == State::Copying {
                return Err(Error::input(format!("mirror {} is not running: it is {}", self.name, inner.report.state)));
            }
            if inner.wish == Wish::Stop {
                return Err(Error::input(format!("mirror {} is being detached by another call", self.name)));
            }
            inner.wish = wish;
            if wish == Wish::Run {
                // At once, so that who waits next is not told of the pause that just ended.
                inner.report.state = beginning;
                inner.report.retry = None;
            }
        }
        self.wake();
        let mut inner = self.inner.lock();
        let reached = |report: &Report| match wish {
            Wish::Pause => report.is_still() || report.state == State::Detached,
            Wish::Run | Wish::Stop => true,
        };
        while inner.wish == wish && !reached(&inner.report) {
            self.changed.wait(&mut inner);
        }
        Ok(())
    }

    /// Reports the table that is copied now, whose copy ends at once if the mirror is not wanted any more.
    pub fn copying(&self, table: &str, tally: Arc<Tally>) {
        let mut inner = self.inner.lock();
        if inner.wish == Wish::Stop {
            tally.end();
        }
        inner.report.copying = Some((table.to_string(), tally));
    }

    /// Ends the thread after the batch under way, or the copy that is made before there is one, and returns when it has
    /// ended.
    pub fn stop(&self) {
        let thread = {
            let mut inner = self.inner.lock();
            inner.wish = Wish::Stop;
            if let Some((_, tally)) = &inner.report.copying {
                tally.end();
            }
            inner.thread.take()
        };
        self.wake();
        match thread {
            // A thread that panicked has ended too, and has reported it.
            Some(thread) => drop(thread.join()),
            // There is none yet, or another call waits for it.
            None => {
                let mut inner = self.inner.lock();
                while inner.report.state != State::Detached {
                    self.changed.wait(&mut inner);
                }
            }
        }
        self.tiers().into_iter().for_each(|(_, lake)| lake.stop());
    }

    /// Reports that the mirror is none any more.
    pub fn end(&self) {
        self.update(|report| report.state = State::Detached);
    }

    /// Has everything up to `version` applied at once. Returns the number of the newest try so far.
    pub fn urge(&self, version: Version) -> u64 {
        let since = {
            let mut inner = self.inner.lock();
            inner.urgent = inner.urgent.max(version);
            inner.hurry = true;
            inner.report.newest_try()
        };
        self.wake();
        since
    }

    /// Waits until the mirror shows everything of its branch up to `version`.
    pub fn wait(&self, version: Version, timeout: Duration) -> Result<Report> {
        let deadline = Instant::now() + timeout;
        let since = self.urge(version);
        let mut inner = self.inner.lock();
        loop {
            let report = &inner.report;
            if report.complete >= version {
                return Ok(report.clone());
            }
            let refuse = |why: &str| {
                Error::input(format!(
                    "mirror {} does not show version {version} but {}: {why}",
                    self.name, report.complete
                ))
            };
            match report.state {
                State::Paused => return Err(refuse(&format!("it is paused; CALL maniac_resume('{}')", self.name))),
                State::Detached => return Err(refuse("it was detached")),
                // What is committed after that may mend it, and the thread is about to see.
                State::Error if report.stuck.is_some_and(|stuck| stuck < version) => {}
                // The next try is about to tell.
                State::Error if report.may_have_passed(since) => {}
                State::Error => {
                    return Err(refuse(report.last_error.as_deref().unwrap_or("it failed")));
                }
                _ => {}
            }
            if self.changed.wait_until(&mut inner, deadline).timed_out() && inner.report.complete < version {
                let report = &inner.report;
                let reason = report.last_error.as_ref().map_or(String::new(), |error| format!("; last error: {error}"));
                return Err(Error::input(format!(
                    "mirror {} shows version {} and not yet {version} after {} ms (state {}){reason}. Give it longer \
                     with timeout_ms := ...",
                    self.name,
                    report.complete,
                    timeout.as_millis(),
                    report.state
                )));
            }
        }
    }

    /// Has the mirror's thread do some work with the applier between two batches, also while the mirror is paused, and returns what
    /// came of it.
    pub fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Applier) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let answer = Arc::new(Mutex::new(None));
        let errand: Errand = {
            let answer = answer.clone();
            Box::new(move |applier| {
                let came = work(applier);
                *answer.lock() = Some(came);
            })
        };
        {
            let mut inner = self.inner.lock();
            if inner.report.state == State::Copying {
                return Err(Error::input(format!("mirror {} is still being copied", self.name)));
            }
            inner.errands.push_back(errand);
        }
        self.wake();
        let mut inner = self.inner.lock();
        loop {
            if let Some(answer) = answer.lock().take() {
                return answer;
            }
            if inner.report.state == State::Detached {
                inner.errands.clear();
                return Err(Error::input(format!("mirror {} was detached", self.name)));
            }
            self.changed.wait(&mut inner);
        }
    }

    /// Runs `request`, and meanwhile interrupts a slow computation of `view`, or of any view.
    pub fn interrupting<T>(&self, view: Option<&str>, request: impl FnOnce() -> T) -> T {
        const GRACE: Duration = Duration::from_millis(500);
        let Some(activity) = self.activity.get() else { return request() };
        std::thread::scope(|scope| {
            let (_pending, done) = mpsc::channel::<()>();
            scope.spawn(move || {
                while done.recv_timeout(GRACE / 5) == Err(mpsc::RecvTimeoutError::Timeout) {
                    activity.interrupt_if(|running, time| {
                        time > GRACE && view.is_none_or(|view| view.eq_ignore_ascii_case(running))
                    });
                }
            });
            request()
        })
    }

    /// Backs up a tiered mirror's new definition in its lake. After a failure the next flush does.
    pub fn back_up(&self) {
        if let Some((_, lake)) = self.tiers()
            && let Err(error) = lake.on_thread(Applier::back_up_hot_tier)
        {
            lake.update(|report| report.note(&error));
        }
    }

    /// The next errand. Its call learns from an `update` that it is done.
    pub fn errand(&self) -> Option<Errand> {
        self.inner.lock().errands.pop_front()
    }

    /// Whether the thread has to look up from waiting for commits.
    pub fn is_called(&self) -> bool {
        self.inner.lock().is_called()
    }

    /// Sleeps until `deadline`, or until somebody waits or wishes something else.
    pub fn rest(&self, deadline: Instant) {
        let mut inner = self.inner.lock();
        while !inner.is_called() && !inner.hurry && !self.changed.wait_until(&mut inner, deadline).timed_out() {}
        inner.hurry = false;
    }

    /// Sleeps until `deadline`, or until it is called or urgent. Commits don't wake it.
    pub fn doze(&self, deadline: Instant) {
        let mut inner = self.inner.lock();
        while !inner.is_called() && !inner.is_urgent() && !self.changed.wait_until(&mut inner, deadline).timed_out() {}
    }

    /// Reports the pause and sleeps for as long as it is wished.
    pub fn rest_paused(&self) {
        let mut inner = self.inner.lock();
        // Who resumed a moment ago must not be told of the pause; who resumed and paused again before this thread woke must.
        while inner.wish == Wish::Pause && inner.errands.is_empty() {
            if !inner.report.is_still() {
                inner.report.state = State::Paused;
                inner.report.retry = None;
                self.changed.notify_all();
            }
            self.changed.wait(&mut inner);
        }
    }

    /// Stops applying for a reason that does not pass by itself; `maniac_resume` tries again. Who sees the report's state
    /// can be sure that what is wished from then on counts.
    pub fn give_up(&self, change: impl FnOnce(&mut Report)) {
        let mut inner = self.inner.lock();
        if inner.wish == Wish::Run {
            inner.wish = Wish::Pause;
        }
        change(&mut inner.report);
        self.changed.notify_all();
    }

    fn wake(&self) {
        self.changed.notify_all();
        self.source.interrupt();
    }
}
