//! Shares a mirror's status and commands between its worker thread and the SQL functions.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_duckdb_host::Activity;
use maniac_duckdb_host::sessions::Sessions;
use maniac_iceberg::{Listing, Status};
use maniac_model::config::Attachment;
use maniac_model::error::{Error, Result};
use maniac_model::source::{Identity, Source};
use maniac_model::sql::Name;
use maniac_sink::tiered::TierLink;
use maniac_sink::{Target, starvation_advice};
use parking_lot::{Condvar, Mutex};

use crate::applier::Applier;
use crate::execute::copy::CopyProgress;
use crate::options::BatchOptions;
use crate::pipeline::Pipeline;
use crate::replica::{Replica, ReplicaRole};
use crate::role::Role;
use crate::status::report::{Report, RunState};
use crate::worker::scheduler::Health;

/// The state that the user has requested for the worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DesiredState {
    /// Apply commits.
    #[default]
    Running,
    /// Run commands, but apply no commits.
    Paused,
    /// Detach and exit.
    Stopped,
}

/// The outcome of work that calls DuckDB.
pub(crate) enum WorkOutcome<T> {
    Done(T),
    /// The work has not run, because the database is closing or the process is exiting.
    ShuttingDown,
}

/// Work that a caller asks the worker to run between two batches.
pub(crate) type Command = Box<dyn FnOnce(&mut Pipeline) + Send>;

/// The shared handle of an attached mirror. The worker thread owns the [`Pipeline`]; other threads
/// read the report and send commands.
///
/// The lock order is `lake_lock`, the sessions' work guard, then the internal mutexes. The internal
/// mutexes are never held during a call to DuckDB. A caller must not hold `lake_lock` while it
/// waits for the worker.
pub struct Mirror {
    /// The name by which SQL functions address the mirror.
    pub name: Name,
    /// The source's location as the user gave it.
    pub location: String,
    /// The database and schema that hold the tables.
    pub target: Target,
    settings: Mutex<BatchOptions>,
    /// The mirrored branch.
    pub source: Arc<dyn Source>,
    /// The lock that lets only one of this instance's mirrors work in a lake at a time. `None` for
    /// native tables.
    pub lake_lock: Option<Arc<Mutex<()>>>,
    /// Says whether the target has the whole mirror, or one of its tiers.
    pub role: Role,
    /// The handle of a hot tier's lake tier.
    lake_tier: Option<Arc<Mirror>>,
    /// Set if the mirror can have several replicas. Both tiers have the same.
    pub replica: Option<Arc<Replica>>,
    /// The source and the options of the attach, including the key file.
    pub attachment: Attachment,
    /// Names the materialized view that the thread is computing. Set when the thread starts.
    pub activity: OnceLock<Arc<Activity>>,
    /// Schedules the worker, if it runs in a pool.
    waker: OnceLock<Box<dyn Fn() + Send + Sync>>,
    pub(crate) listing: Arc<Listing>,
    /// Each guard of [`Mirror::watch_for_stalls`] holds a reference.
    working: Arc<()>,
    inner: Mutex<SharedState>,
    changed: Condvar,
}

/// The state that the worker and its callers exchange under the mirror's mutex.
#[derive(Default)]
struct SharedState {
    desired_state: DesiredState,
    /// A caller is waiting for this version, so commits up to it skip the batch interval.
    urgent: Version,
    report: Report,
    /// A caller is waiting, so the worker skips its next retry delay.
    retry_now: bool,
    commands: VecDeque<Command>,
    thread: Option<JoinHandle<()>>,
}

impl SharedState {
    fn is_urgent(&self) -> bool {
        self.urgent > self.report.complete
    }

    fn has_request(&self) -> bool {
        self.desired_state != DesiredState::Running || !self.commands.is_empty()
    }
}

impl Mirror {
    /// Creates the handle of a mirror in the state `Copying`.
    pub fn new(
        attachment: Attachment,
        target: Target,
        settings: BatchOptions,
        source: Arc<dyn Source>,
        lake_lock: Option<Arc<Mutex<()>>>,
    ) -> Mirror {
        let Identity { location, .. } = source.identity();
        Mirror {
            name: target.schema.clone(),
            location,
            target,
            settings: Mutex::new(settings),
            source,
            lake_lock,
            role: Role::Whole,
            lake_tier: None,
            replica: None,
            activity: OnceLock::new(),
            attachment,
            waker: OnceLock::new(),
            listing: Arc::default(),
            working: Arc::default(),
            inner: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Makes this mirror the hot tier above `lake`.
    #[must_use]
    pub fn above(mut self, mut lake: Mirror, link: &Arc<TierLink>) -> Mirror {
        lake.role = Role::LakeTier(link.clone());
        self.role = Role::HotTier(link.clone());
        self.lake_tier = Some(Arc::new(lake));
        self
    }

    /// Returns the link and the lake tier, if this is the hot tier of a tiered mirror.
    pub fn tiers(&self) -> Option<(&Arc<TierLink>, &Arc<Mirror>)> {
        self.role.link().zip(self.lake_tier.as_ref())
    }

    /// Returns this mirror if it is in a lake, or else its lake tier.
    pub fn in_lake(&self) -> Option<&Mirror> {
        match self.tiers() {
            Some((_, lake)) => Some(lake),
            None => self.target.as_lake().map(|_| self),
        }
    }

    /// Returns the batch options.
    pub fn settings(&self) -> BatchOptions {
        *self.settings.lock()
    }

    pub(crate) fn set_settings(&self, settings: BatchOptions) {
        *self.settings.lock() = settings;
    }

    /// Returns false if another replica writes the mirror's lake, or this one is still taking over.
    pub fn is_writer(&self) -> bool {
        let replica = self.replica.as_ref();
        replica.is_none_or(|replica| replica.role() == ReplicaRole::Writer)
    }

    /// Checks that this replica [is the writer](Mirror::is_writer).
    ///
    /// # Errors
    /// Returns an input error that names the writer.
    pub fn check_writer(&self) -> Result<()> {
        match &self.replica {
            Some(replica) => replica.membership().check_writer(&self.name),
            None => Ok(()),
        }
    }

    /// Returns a copy of the current status.
    pub fn report(&self) -> Report {
        let mut report = self.inner.lock().report.clone();
        if let Some(iceberg) = self.listing.status() {
            report.include_iceberg(iceberg);
        }
        if let Some(message) = self.stall() {
            report.include_stall(message);
        }
        report
    }

    /// Describes the worker's statement if it is overdue, and may be waiting for PostgreSQL.
    /// Returns `None` for a mirror without such a catalog, and for a worker that is not running
    /// statements.
    pub(crate) fn stall(&self) -> Option<String> {
        let lake = &self.in_lake()?.target;
        if !lake.is_in_postgres() {
            return None;
        }
        let activity = self.activity.get()?;
        // The mirror holds one reference itself, so any other is a guard.
        let is_watched = Arc::strong_count(&self.working) > 1;
        if !is_watched {
            return None;
        }
        let time = activity.overdue()?;
        Some(format!(
            "a statement on {} has not finished after {} s: check the catalog's locks in pg_stat_activity, any \
             proxy on the way, and the lake's storage",
            lake.catalog,
            time.as_secs()
        ))
    }

    /// Returns advice if the worker's last commit has lost to another writer of the lake.
    fn starvation(&self) -> Option<String> {
        let is_losing = self.activity.get()?.is_losing_commits();
        is_losing.then(|| starvation_advice(&self.target))
    }

    /// Declares that the worker runs statements until the result is dropped.
    pub(crate) fn watch_for_stalls(&self) -> Arc<()> {
        if let Some(activity) = self.activity.get() {
            activity.record_progress();
        }
        self.working.clone()
    }

    /// Returns the time for which a commit may wait for its batch, unless that follows its cost.
    pub fn batch_interval(&self) -> Option<Duration> {
        self.settings()
            .batch_interval
            .or(self.target.batch_interval())
    }

    /// Returns what the mirror or its lake tier has published to Iceberg, if it publishes.
    pub fn iceberg(&self) -> Option<Status> {
        self.in_lake()?.listing.status()
    }

    /// Returns the requested state, which the worker may not have reached yet.
    pub fn desired_state(&self) -> DesiredState {
        self.inner.lock().desired_state
    }

    /// Runs `work` under the lake's lock.
    pub(crate) fn with_duckdb<T>(
        &self,
        sessions: &Weak<Sessions>,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<WorkOutcome<T>> {
        let _lake = self.lake_lock.as_ref().map(|lake_lock| lake_lock.lock());
        // The sessions are gone if the database has closed, and give no work guard if the process
        // is exiting.
        let Some(sessions) = sessions.upgrade() else {
            return Ok(WorkOutcome::ShuttingDown);
        };
        let Some(_work) = sessions.work() else {
            return Ok(WorkOutcome::ShuttingDown);
        };
        let _watch = self.watch_for_stalls();
        work().map(WorkOutcome::Done)
    }

    pub(crate) fn health(&self) -> Health {
        let inner = self.inner.lock();
        let Report {
            state,
            retry,
            stuck,
            ..
        } = inner.report;
        Health {
            state,
            failures: retry.map_or(0, |retry| retry.failures),
            is_stuck: stuck.is_some(),
            is_urgent: inner.is_urgent(),
        }
    }

    pub(crate) fn is_urgent(&self) -> bool {
        self.inner.lock().is_urgent()
    }

    pub(crate) fn begin_attempt(&self) {
        self.inner.lock().report.begin_attempt();
    }

    /// Changes the report and wakes the callers that wait for a change.
    pub fn update(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.inner.lock().report);
        self.changed.notify_all();
    }

    pub(crate) fn set_thread(&self, thread: JoinHandle<()>) {
        self.inner.lock().thread = Some(thread);
    }

    pub(crate) fn set_waker(&self, waker: Box<dyn Fn() + Send + Sync>) {
        self.waker.get_or_init(|| waker);
    }

    pub(crate) fn has_given_up(&self) -> bool {
        self.inner.lock().report.has_given_up()
    }

    pub(crate) fn table_changes(&self) -> u64 {
        self.inner.lock().report.table_changes
    }

    pub(crate) fn applied(&self) -> Version {
        self.inner.lock().report.applied
    }

    pub(crate) fn complete(&self) -> Version {
        self.inner.lock().report.complete
    }

    /// Returns true if the worker may have something to read after `seen`. It opens no file. Other
    /// branches count only while a caller waits, who may have named one of their versions.
    pub(crate) fn has_commits_after(&self, seen: Version) -> bool {
        let timeline = self.inner.lock().report.timeline;
        // Another timeline calls for a reload, even without a new version.
        if self.source.timeline() != timeline {
            return true;
        }
        // The source cannot tell without opening its files, so the worker must look.
        let Some(heads) = self.source.known_heads() else {
            return true;
        };
        heads.branch > seen || (heads.store > seen && self.is_urgent())
    }

    /// Returns the state for a worker that starts or resumes at the version `complete`.
    pub(crate) fn initial_state(&self, complete: Version) -> RunState {
        match self.source.head() {
            Ok(head) if head <= complete => RunState::Streaming,
            // The worker will meet the source's error itself, and report it.
            Ok(_) | Err(_) => RunState::CatchingUp,
        }
    }

    /// Pauses or resumes the mirror. A pause returns after the current batch has ended.
    ///
    /// # Errors
    /// Returns `Input` if the mirror is in its initial load, is detaching, or has detached.
    pub fn set_desired_state(&self, desired_state: DesiredState) -> Result<()> {
        let initial_state = self.initial_state(self.report().complete);
        {
            let mut inner = self.inner.lock();
            if inner.report.state == RunState::Detached || inner.report.state == RunState::Copying {
                return Err(Error::input(format!(
                    "mirror {} is not running: it is {}",
                    self.name, inner.report.state
                )));
            }
            if inner.desired_state == DesiredState::Stopped {
                return Err(Error::input(format!(
                    "mirror {} is being detached by another call",
                    self.name
                )));
            }
            inner.desired_state = desired_state;
            if desired_state == DesiredState::Running {
                // Update the state now, so that the next `wait` does not report the pause.
                inner.report.state = initial_state;
                inner.report.retry = None;
            }
        }
        self.wake();

        // Wait until the worker has paused, unless another caller changes the request meanwhile.
        let mut inner = self.inner.lock();
        let reached = |report: &Report| match desired_state {
            DesiredState::Paused => report.is_suspended() || report.state == RunState::Detached,
            DesiredState::Running | DesiredState::Stopped => true,
        };
        while inner.desired_state == desired_state && !reached(&inner.report) {
            self.changed.wait(&mut inner);
        }
        Ok(())
    }

    /// Reports the table that is being loaded, and cancels the load if the mirror is stopping.
    pub fn copying(&self, table: &str, counter: Arc<CopyProgress>) {
        let mut inner = self.inner.lock();
        if inner.desired_state == DesiredState::Stopped {
            counter.cancel();
        }
        inner.report.copying = Some((table.to_string(), counter));
    }

    /// Cancels a reported table load, and asks the worker to stop after its current batch.
    pub fn request_stop(&self) {
        {
            let mut inner = self.inner.lock();
            inner.desired_state = DesiredState::Stopped;
            if let Some((_, counter)) = &inner.report.copying {
                counter.cancel();
            }
            // The attach may be waiting for another replica's initial load.
            if let Some(replica) = &self.replica
                && inner.report.state == RunState::Copying
                && replica.role() == ReplicaRole::Standby
            {
                replica.stop();
            }
        }
        self.wake();
    }

    /// Requests a stop of both tiers, and waits for it until `deadline`.
    ///
    /// # Errors
    /// Returns `Busy` after the deadline. The request remains, and [`Mirror::stop`] completes it.
    pub fn stop_before(&self, deadline: Instant) -> Result<()> {
        self.request_stop();
        let is_running = |inner: &mut SharedState| inner.report.state != RunState::Detached;
        let wait = self
            .changed
            .wait_while_until(&mut self.inner.lock(), is_running, deadline);
        if !wait.timed_out() {
            return match self.tiers() {
                Some((_, lake)) => lake.stop_before(deadline),
                None => Ok(()),
            };
        }

        let reason = self
            .stall()
            .unwrap_or_else(|| "its current statement has not finished".into());
        let message = format!(
            "mirror {} has not stopped yet, because {reason}. Call maniac_detach again",
            self.name
        );
        Err(Error::with_kind(maniac_base::Kind::Busy, message))
    }

    /// Requests a stop, and waits for it. Also stops the lake tier.
    pub fn stop(&self) {
        self.request_stop();
        let thread = self.inner.lock().thread.take();
        match thread {
            // A thread that panicked has ended too, and has reported it.
            Some(thread) => drop(thread.join()),
            // The worker is in a pool or has not started, or another caller is joining it.
            None => {
                let mut inner = self.inner.lock();
                while inner.report.state != RunState::Detached {
                    self.changed.wait(&mut inner);
                }
            }
        }
        if let Some((_, lake)) = self.tiers() {
            lake.stop();
        }
    }

    /// Reports that a mirror whose worker never started has detached.
    pub fn mark_detached(&self) {
        self.update(|report| report.state = RunState::Detached);
    }

    /// Asks the worker to reach `version` without delay. Returns the number of its latest attempt.
    pub(crate) fn expedite(&self, version: Version) -> u64 {
        let since = {
            let mut inner = self.inner.lock();
            inner.urgent = inner.urgent.max(version);
            inner.retry_now = true;
            inner.report.latest_attempt()
        };
        self.wake();
        since
    }

    /// Waits until the worker has compared its state with the catalog of its lake. Only a catalog
    /// in PostgreSQL is checked, since a failover there can lose commits that the report still
    /// shows.
    fn confirm_report(&self, deadline: Instant) -> Result<()> {
        let is_attached = !matches!(self.health().state, RunState::Copying | RunState::Detached);
        if !self.target.is_in_postgres() || !is_attached {
            return Ok(());
        }

        // The worker checks the catalog before each command, so this one only fetches the outcome.
        let (sender, answer) = mpsc::channel();
        self.submit(Box::new(move |pipeline| {
            drop(sender.send(pipeline.lake_error.take()))
        }))?;
        let mut inner = self.inner.lock();
        // Even a call that does not want to wait for commits needs the catalog's answer, so allow
        // at least a second for it.
        let deadline = deadline.max(Instant::now() + Duration::from_secs(1));
        while inner.report.state != RunState::Detached {
            match answer.try_recv() {
                Ok(Some(error)) => return Err(error),
                Ok(None) => return Ok(()),
                // The worker has not run the command yet.
                Err(_) => {}
            }
            if self.changed.wait_until(&mut inner, deadline).timed_out() {
                let name = &self.name;
                let lake = &self.target.catalog;
                let advice = self
                    .stall()
                    .or_else(|| self.starvation())
                    .unwrap_or_else(|| "give it longer with timeout := ...".into());
                let message =
                    format!("mirror {name} has not yet checked the catalog of {lake}; {advice}");
                return Err(Error::with_kind(maniac_base::Kind::Busy, message));
            }
        }
        Ok(())
    }

    /// Waits until the mirror contains all commits of its branch up to `version`.
    ///
    /// # Errors
    /// Fails if the timeout passes, or if the mirror is paused, detached or failing persistently.
    pub fn wait(&self, version: Version, timeout: Duration) -> Result<Report> {
        let deadline = Instant::now() + timeout;
        if let Err(error) = self.confirm_report(deadline) {
            // Try once more if there is time left.
            if Instant::now() >= deadline {
                return Err(error);
            }
            self.confirm_report(deadline)?;
        }

        // Ask the worker to reach the version without delay. The number of its latest attempt
        // distinguishes earlier failures from later ones.
        let latest_attempt = self.expedite(version);
        let timeline = self.source.timeline();
        // A version of an earlier timeline may be another commit with the same number.
        let is_reached =
            |report: &Report| report.complete >= version && report.timeline >= timeline;
        let mut inner = self.inner.lock();
        loop {
            let report = &inner.report;
            if is_reached(report) {
                return Ok(report.clone());
            }
            let refuse = |why: &str| {
                Error::input(format!(
                    "mirror {} does not show version {version} but {}: {why}",
                    self.name, report.complete
                ))
            };
            match report.state {
                RunState::Paused => {
                    return Err(refuse(&format!(
                        "it is paused; CALL maniac_resume('{}')",
                        self.name
                    )));
                }
                RunState::Detached => return Err(refuse("it was detached")),
                // The worker has yet to read a later commit, which may make the source readable.
                RunState::Error if report.stuck.is_some_and(|stuck| stuck < version) => {}
                // Wait for the outcome of the next attempt.
                RunState::Error if report.may_have_recovered(latest_attempt) => {}
                RunState::Error => {
                    return Err(refuse(report.last_error.as_deref().unwrap_or("it failed")));
                }
                _ => {}
            }
            if self.changed.wait_until(&mut inner, deadline).timed_out()
                && !is_reached(&inner.report)
            {
                drop(inner);
                return Err(self.timeout_error(version, timeout));
            }
        }
    }

    fn timeout_error(&self, version: Version, timeout: Duration) -> Error {
        let report = self.report();
        let advice = match (self.starvation(), &report.last_error) {
            (Some(advice), _) => format!("; {advice}"),
            (None, Some(error)) => {
                format!("; last error: {error}. Give it longer with timeout := ...")
            }
            (None, None) => ". Give it longer with timeout := ...".to_string(),
        };
        let message = format!(
            "mirror {} shows version {} and not yet {version} after {} ms (state {}){advice}",
            self.name,
            report.complete,
            timeout.as_millis(),
            report.state
        );
        Error::with_kind(maniac_base::Kind::Busy, message)
    }

    /// Waits like [`Mirror::wait`], except that the timeout starts again whenever the mirror has
    /// applied a batch or loaded rows.
    ///
    /// # Errors
    /// Fails as `wait` does.
    pub fn wait_while_advancing(&self, version: Version, timeout: Duration) -> Result<Report> {
        let loaded_rows_of =
            |mirror: &Mirror| mirror.activity.get().map(|activity| activity.loaded_rows());
        let progress = || {
            // A hot tier may be waiting for a load in its lake, so the lake's rows count too.
            (
                self.applied(),
                loaded_rows_of(self),
                self.in_lake().map(loaded_rows_of),
            )
        };
        loop {
            let before = progress();
            match self.wait(version, timeout) {
                // `Busy` means that the wait has timed out.
                Err(error) if error.kind() == maniac_base::Kind::Busy && progress() != before => {}
                outcome => return outcome,
            }
        }
    }

    /// Waits until the report meets a condition or the deadline passes, and returns the report.
    pub(crate) fn wait_until(&self, deadline: Instant, is_met: impl Fn(&Report) -> bool) -> Report {
        let is_unmet = |inner: &mut SharedState| !is_met(&inner.report);
        self.changed
            .wait_while_until(&mut self.inner.lock(), is_unmet, deadline);
        self.report()
    }

    /// Runs `work` on the worker thread between two batches, even if the mirror is paused, and
    /// waits for its result.
    ///
    /// # Errors
    /// Returns the error of `work`, or `Input` if the mirror is in its initial load or detaches.
    pub fn with_pipeline<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Pipeline) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let answer = Arc::new(Mutex::new(None));
        let command: Command = {
            let answer = answer.clone();
            Box::new(move |pipeline| {
                let outcome = work(pipeline);
                *answer.lock() = Some(outcome);
            })
        };
        self.submit(command)?;
        let mut inner = self.inner.lock();
        loop {
            if let Some(answer) = answer.lock().take() {
                return answer;
            }
            if inner.report.state == RunState::Detached {
                // No worker will run the queued commands any more.
                inner.commands.clear();
                return Err(Error::input(format!("mirror {} was detached", self.name)));
            }
            self.changed.wait(&mut inner);
        }
    }

    /// Queues a command without waiting for it. Fails during the initial load.
    pub(crate) fn submit(&self, command: Command) -> Result<()> {
        {
            let mut inner = self.inner.lock();
            if inner.report.state == RunState::Copying {
                return Err(Error::input(format!(
                    "mirror {} is still being copied",
                    self.name
                )));
            }
            inner.commands.push_back(command);
        }
        self.wake();
        Ok(())
    }

    /// Runs `work` as [`Mirror::with_pipeline`] does, but passes only the applier.
    ///
    /// # Errors
    /// Fails as `with_pipeline` does.
    pub fn with_applier<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Applier) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.with_pipeline(|pipeline| work(&mut pipeline.applier))
    }

    /// Runs `request`, and meanwhile interrupts any slow computation of a view. A computation is
    /// slow after half a second. The worker cannot serve the request until it ends.
    pub fn interrupting_views<T>(&self, request: impl FnOnce() -> T) -> T {
        self.interrupting(None, request)
    }

    /// Runs `request` as [`Mirror::interrupting_views`] does, but interrupts only this view.
    pub fn interrupting_view<T>(&self, view: &Name, request: impl FnOnce() -> T) -> T {
        self.interrupting(Some(view), request)
    }

    fn interrupting<T>(&self, view: Option<&Name>, request: impl FnOnce() -> T) -> T {
        const GRACE: Duration = Duration::from_millis(500);
        let Some(activity) = self.activity.get() else {
            return request();
        };
        std::thread::scope(|scope| {
            // The channel closes when `request` returns, which ends the interrupting thread.
            let (_pending, done) = mpsc::channel::<()>();
            scope.spawn(move || {
                while done.recv_timeout(GRACE / 5) == Err(mpsc::RecvTimeoutError::Timeout) {
                    activity.interrupt_if(|running, time| {
                        time > GRACE && view.is_none_or(|view| view == running)
                    });
                }
            });
            request()
        })
    }

    /// Takes the next command. After running it, the worker must call `update` to wake its caller.
    pub(crate) fn next_command(&self) -> Option<Command> {
        self.inner.lock().commands.pop_front()
    }

    pub(crate) fn has_command(&self) -> bool {
        !self.inner.lock().commands.is_empty()
    }

    /// Returns true if a command, a pause or a stop is pending.
    pub(crate) fn has_request(&self) -> bool {
        self.inner.lock().has_request()
    }

    /// Sleeps until `deadline`, a request, or a call of `expedite`.
    pub(crate) fn sleep_until(&self, deadline: Instant) {
        let mut inner = self.inner.lock();
        while !inner.has_request() && !inner.retry_now {
            if self.changed.wait_until(&mut inner, deadline).timed_out() {
                break;
            }
        }
        inner.retry_now = false;
    }

    /// Sleeps until `deadline` or a request, but not while a caller is waiting for a version.
    pub(crate) fn sleep_unless_urgent(&self, deadline: Instant) {
        let mut inner = self.inner.lock();
        while !inner.has_request() && !inner.is_urgent() {
            if self.changed.wait_until(&mut inner, deadline).timed_out() {
                break;
            }
        }
    }

    /// Reports the pause, and sleeps until it ends or a command arrives. A worker in a pool does
    /// not sleep, and gets false if it would have to.
    pub(crate) fn sleep_while_paused(&self) -> bool {
        let mut inner = self.inner.lock();
        // Report the pause under the lock and after every wakeup: a caller may have resumed, or
        // resumed and paused again, in the meantime.
        while inner.desired_state == DesiredState::Paused && inner.commands.is_empty() {
            if !inner.report.is_suspended() {
                inner.report.state = RunState::Paused;
                inner.report.retry = None;
                self.changed.notify_all();
            }
            if self.waker.get().is_some() {
                return false;
            }
            self.changed.wait(&mut inner);
        }
        true
    }

    /// Pauses after a permanent error. The report changes under the same lock, so a `maniac_resume`
    /// by a caller that has seen the error is never lost.
    pub(crate) fn give_up(&self, change: impl FnOnce(&mut Report)) {
        let mut inner = self.inner.lock();
        if inner.desired_state == DesiredState::Running {
            inner.desired_state = DesiredState::Paused;
        }
        change(&mut inner.report);
        self.changed.notify_all();
    }

    /// Wakes the worker wherever it waits: on the condition variable, in the source, or parked in a
    /// pool.
    fn wake(&self) {
        self.changed.notify_all();
        self.source.interrupt();
        if let Some(wake) = self.waker.get() {
            wake();
        }
    }
}
