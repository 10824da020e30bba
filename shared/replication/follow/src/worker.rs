//! Decides when a capture polls, compares and retries, and publishes its state.
//!
//! It runs one [`Session`] after another, and answers the requests in the [`StatusFile`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_disk::os::Os;
use maniac_disk::{Disk, Stat};
use maniac_store::{Store, Task, TaskLock};

use crate::error::{FollowError, Result};
use crate::files::database::{DatabaseHeader, check_writers};
use crate::files::events::{CLOCK_TICK, FileEvents, time_to_next_tick};
use crate::files::watcher::BATCH_INTERVAL;
use crate::heartbeat::Heartbeat;
use crate::location::{FileLocation, file_system_warning};
use crate::poll::{Attempt, Poll, Stop};
use crate::recorder::Recorder;
use crate::resume::baseline::FileStamp;
use crate::resume::resume_file::ResumeFile;
use crate::scheduler::{Job, MIN_POLL_INTERVAL, Next, Waker};
use crate::session::Session;
use crate::status_file::{StatusFile, is_running};

/// A commit to a WAL ends in shared memory, after its last file event, so the capture also polls.
/// The interval is this fraction of the time since that event.
const IDLE_TIME_PER_INTERVAL: u32 = 4;
/// The capture reads each commit at once for this long after it has seen a waiting reader.
const READER_TIMEOUT: Duration = Duration::from_secs(3);
/// It does the same after a checkpoint. A writer that causes them this often leaves too little time
/// to read a batch before the WAL should restart.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest interval for a file without events.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A capture gives up its thread after this time without a change.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
const STANDBY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval of the heartbeat, and for repeating the checks of the start.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// If no committed state can be proved for this long, the capture reports an error.
const STALE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum delay after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The pause after a comparison is this multiple of its duration, unless a caller waits.
const PAUSE_FACTOR: u32 = 4;
/// The time for which a stopping capture records the remaining transactions.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A request whose transactions are queued, but not all recorded yet.
#[derive(Clone, Copy)]
struct PendingRequest {
    number: u64,
    /// The number of polls after which it is served.
    polls_left: usize,
}

/// The capture's side of the status file.
struct Reporter {
    status: Arc<StatusFile>,
    /// The newest request that has been answered.
    answered: u64,
    /// The newest request when the current session began.
    attempted: u64,
    pending: Option<PendingRequest>,
    /// The time of the first failure since the capture was last current.
    stale_since: Option<Instant>,
    /// The error that the status file has, which is unknown at first.
    message: Option<String>,
    /// The heartbeat of the last check, until the commits before it are known to be recorded.
    unconfirmed_check_ns: Option<u64>,
}

impl Reporter {
    /// Reports that the store has all commits that preceded the last check.
    fn confirm_check(&mut self) -> Result<()> {
        match self.unconfirmed_check_ns.take() {
            Some(heartbeat_ns) => self.status.set_current_as_of(heartbeat_ns),
            None => Ok(()),
        }
    }

    fn answer(&mut self, store: &Store, request: u64) -> Result<()> {
        if self.answered != request {
            self.status.answer(store, request)?;
        }
        self.answered = request;
        self.pending = None;
        Ok(())
    }

    /// Returns true if the message is new.
    fn set_error(&mut self, message: String) -> Result<bool> {
        let is_new = self.message.as_ref() != Some(&message);
        if is_new {
            self.status.set_error(&message)?;
            self.message = Some(message);
        }
        Ok(is_new)
    }

    fn stale_time(&self) -> Duration {
        self.stale_since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// The job of one capture. It stands by until it gets the store's lock, and then runs sessions.
pub(crate) struct Worker {
    store: Arc<Store>,
    location: FileLocation,
    reporter: Reporter,
    heartbeat: Arc<Heartbeat>,
    resume_file: ResumeFile,
    /// A baseline is saved after the first comparison, and when the capture stops.
    is_baseline_due: bool,
    events: FileEvents,
    session: Option<Session>,
    recorder: Option<Recorder>,
    /// What the last session has left for the next.
    recorded: Option<DatabaseHeader>,
    /// The time that the newest comparison has spent reading pages, and when it last did so.
    comparison_time: Duration,
    compared_at: Instant,
    next_check: Instant,
    /// The last time at which a mirror or another reader was waiting for the store's next commit.
    reader_seen_at: Option<Instant>,
    /// `None` while the capture stands by. It is released after the recorder's write lock.
    lock: Option<TaskLock>,
}

impl Job for Worker {
    fn step(&mut self) -> Next {
        let heartbeat = self.heartbeat.clone();
        match heartbeat.during(|| self.try_step()) {
            Ok(next) => next,
            Err(error) => {
                tracing::warn!(%error, "cannot update the capture's state");
                self.close_session();
                Next::After(RETRY_DELAY)
            }
        }
    }

    fn has_work(&mut self) -> bool {
        // An error counts as work, so that a step can report it.
        !self.is_idle().unwrap_or(false)
    }
}

impl Worker {
    pub(crate) fn new(
        store: Arc<Store>,
        location: FileLocation,
        status: Arc<StatusFile>,
        heartbeat: Arc<Heartbeat>,
        waker: Waker,
    ) -> Worker {
        Worker {
            resume_file: ResumeFile::new(&store),
            is_baseline_due: true,
            store,
            heartbeat,
            events: FileEvents::new(&location.path, &status.path, waker),
            location,
            reporter: Reporter {
                status,
                answered: 0,
                attempted: 0,
                pending: None,
                stale_since: None,
                message: None,
                unconfirmed_check_ns: None,
            },
            session: None,
            recorder: None,
            recorded: None,
            comparison_time: Duration::ZERO,
            compared_at: Instant::now(),
            next_check: Instant::now(),
            reader_seen_at: None,
            lock: None,
        }
    }

    /// Returns true if a step would find nothing to do.
    fn is_idle(&mut self) -> Result<bool> {
        if self.session.is_none() {
            // A standby is idle for as long as it is wanted and another capture holds the lock.
            return Ok(self.is_wanted()? && is_running(&self.store)?);
        }

        let stat = self.events.database_stat();
        let is_checked = self.check_store()? && self.check_file().is_ok();
        let is_unchanged =
            is_checked && self.events.is_empty() && self.events.database_stat() == stat;
        let is_due = self.reporter.status.last_request()? != self.reporter.answered
            || self
                .recorder
                .as_ref()
                .is_some_and(Recorder::is_maintenance_due);
        if !is_unchanged || is_due {
            return Ok(false);
        }
        let is_idle = match &self.session {
            Some(session) => !session.has_work()?,
            None => false,
        };
        if is_idle {
            self.reporter.confirm_check()?;
        }
        Ok(is_idle)
    }

    fn try_step(&mut self) -> Result<Next> {
        if self.lock.is_none() {
            return self.stand_by();
        }
        let is_check_due = Instant::now() >= self.next_check;
        if is_check_due {
            if !self.check_store()? {
                return Ok(Next::Never);
            }
            self.next_check = Instant::now() + CHECK_INTERVAL;
        }

        // Notice a waiting reader before the poll, whose commits would end its wait.
        self.look_for_reader();
        let request = self.reporter.status.last_request()?;
        // A caller waits, and its request is not yet being served.
        let is_awaited = request != self.reporter.answered && self.reporter.pending.is_none();
        if let Some(delay) = self.comparison_delay(is_awaited) {
            return Ok(Next::After(delay.min(CHECK_INTERVAL)));
        }
        if self.session.is_none() {
            // This step begins a session, so remember the newest request that precedes it.
            self.reporter.attempted = request;
        }

        let busy = |worker: &Worker, reason| FollowError::Busy {
            path: worker.location.path.clone(),
            reason,
        };
        match self.poll(is_check_due || is_awaited) {
            // Queued transactions are recorded first, before the doubt is reported.
            Ok(Poll::Unproven(reason)) if self.backlog() == 0 => {
                self.report(&busy(self, reason), request)
            }
            Ok(poll) => self.serve(poll, request),
            Err(Stop::Gap(reason)) => {
                tracing::info!(file = %self.location.path.display(), reason, "the file must be compared again");
                self.close_session();
                // 0 of 1 bytes shows the status as comparing until a new session reports its size.
                self.reporter.status.set_progress(0, 1)?;
                // A request fails only after a comparison of its own, so answer only the requests
                // from before this session.
                self.report(
                    &busy(self, reason),
                    self.reporter.attempted.max(self.reporter.answered),
                )
            }
            Err(Stop::Error(error)) => {
                self.close_session();
                // A recorder cannot be used after an error.
                self.recorder = None;
                self.reporter.status.set_progress(0, 1)?;
                self.report(&error, request)
            }
        }
    }

    /// Notices a waiting reader. This must precede the poll, whose commits end the reader's wait.
    /// Looking wakes the reader, so it is not repeated at each step.
    fn look_for_reader(&mut self) {
        if !self.has_seen_reader_within(CHECK_INTERVAL) && self.store.has_waiter() {
            self.reader_seen_at = Some(Instant::now());
        }
    }

    fn has_seen_reader_within(&self, period: Duration) -> bool {
        self.reader_seen_at
            .is_some_and(|time| time.elapsed() < period)
    }

    /// Tries to take the capture's lock.
    fn stand_by(&mut self) -> Result<Next> {
        if !self.is_wanted()? {
            return Ok(Next::Never);
        }
        self.lock = TaskLock::take(&**self.store.disk(), self.store.path(), Task::FollowFile)?;
        if self.lock.is_some() {
            tracing::info!(file = %self.location.path.display(), "following started");
            if let Some(warning) = file_system_warning(&self.location.path) {
                tracing::warn!("{warning}");
            }
            return Ok(Next::After(Duration::ZERO));
        }
        Ok(if self.events.idle_time() < IDLE_TIMEOUT {
            Next::After(STANDBY_INTERVAL)
        } else {
            Next::Idle
        })
    }

    /// Returns false if the store was deleted, or no longer names the file.
    fn is_wanted(&self) -> Result<bool> {
        let Some(path) = self.store.followed_file().path()? else {
            return Ok(false);
        };
        if !self.store.is_in_place() {
            return Ok(false);
        }
        Ok(path == self.location.path
            || self.location.is_same_file(&path, &self.reporter.status)?)
    }

    /// Writes the heartbeat and starts the uploads, unless the capture is no longer wanted.
    fn check_store(&mut self) -> Result<bool> {
        if !self.is_wanted()? {
            return Ok(false);
        }
        if let Err(error) = maniac_remote::resume(&self.store) {
            tracing::error!(%error, "cannot start the uploader");
        }
        self.reporter.unconfirmed_check_ns = Some(self.reporter.status.heartbeat()?);
        Ok(true)
    }

    /// Looks for the changes that raise no file event.
    fn check_file(&mut self) -> Result<()> {
        // A reader that lags must not take events, so that the watcher's limit holds.
        if self.events.is_empty() {
            self.events.verify();
        }
        self.location.check_link()?;
        check_writers(&self.location.path)
    }

    /// Returns the time until a new session may begin.
    fn comparison_delay(&mut self, is_awaited: bool) -> Option<Duration> {
        if self.session.is_some() {
            return None;
        }
        self.events.stop();
        let stale_time = self.reporter.stale_time();
        // A program that overwrites the file in place takes no lock, so wait for a pause in its
        // writes, which is the only sign that it has finished.
        let is_written = self.events.ends_with_write() && stale_time < RETRY_DELAY;
        let quiet = if is_written {
            CLOCK_TICK.saturating_sub(self.events.idle_time())
        } else {
            Duration::ZERO
        };
        let pause = if is_awaited {
            Duration::ZERO
        } else {
            self.comparison_time * PAUSE_FACTOR
        };
        let delay = pause.saturating_sub(self.compared_at.elapsed()).max(quiet);
        (!delay.is_zero()).then_some(delay)
    }

    /// Polls the session, after opening one if necessary. `checks_file` also looks for the changes
    /// that raise no file event.
    fn poll(&mut self, checks_file: bool) -> Attempt<Poll> {
        let poll = self.poll_session(checks_file);
        // The cause of a failure may be a change that the file's stamp does not show, so discard
        // the baseline.
        if poll.is_err()
            && let Err(error) = self.resume_file.remove(&self.store)
        {
            tracing::warn!(%error, "cannot discard the capture's baseline");
        }
        poll
    }

    fn open_session(&mut self) -> Result<()> {
        self.comparison_time = Duration::ZERO;
        self.compared_at = Instant::now();
        let status = &self.reporter.status;
        let mut baseline = None;
        self.location.check_link()?;
        self.location.save(&self.store, status)?;

        // Only a new recorder starts from the baseline that an earlier capture has saved.
        let recorder = match &mut self.recorder {
            Some(recorder) => recorder,
            none => {
                let recorder = none.insert(Recorder::new(&self.store, status.clone())?);
                if let Some((loaded, structure)) = self.resume_file.load(recorder.head())? {
                    recorder.adopt(structure);
                    baseline = Some(loaded);
                }
                recorder
            }
        };
        let session = self.session.insert(Session::open(
            &self.store,
            &mut self.events,
            self.recorded.take(),
            baseline,
        )?);
        status.set_wal(session.is_wal())?;
        status.set_progress(0, session.file_bytes)?;
        recorder.begin_comparison(session.file_bytes)
    }

    /// Saves a baseline if one can be proved. `stat` was read before a poll that was current.
    fn save_baseline(&mut self, stat: Stat) -> Result<()> {
        if let Some(session) = &self.session
            && let Some(recorder) = &self.recorder
            && let Some(structure) = recorder.structure()
            && self.events.is_empty()
            && let Some(baseline) = session.baseline(stat, recorder)?
        {
            self.is_baseline_due = false;
            self.resume_file.save(
                recorder.head(),
                &baseline,
                structure,
                // The baseline counts as verified once no background comparison is pending.
                session.verification_delay().is_none(),
            )?;
        }
        Ok(())
    }

    fn poll_session(&mut self, checks_file: bool) -> Attempt<Poll> {
        let is_new = self.session.is_none();
        if is_new {
            self.open_session()?;
        } else if checks_file {
            self.check_file()?;
        }
        let (session, recorder) = self
            .session
            .as_mut()
            .zip(self.recorder.as_mut())
            .expect("both have been opened");
        if (is_new || checks_file)
            && let Some(stat) = self.events.database_stat()
        {
            recorder.set_access(&self.location.path, stat.access)?;
        }
        // Prune history if the disk is full, and notice a repair of a corrupt file.
        recorder.maintain()?;

        let start = Instant::now();
        let was_comparing = session.compared_bytes().is_some();
        // A baseline needs metadata from before the poll, which any later write would change.
        let stat = self
            .events
            .stable_database_stat()
            .filter(|stat| self.is_baseline_due && FileStamp::is_useful(stat));
        let poll = session.poll(&mut self.events, recorder);

        // Publish the comparison's progress. It counts as incomplete until it is committed.
        match session.compared_bytes() {
            Some(bytes) => {
                if !matches!(poll, Ok(Poll::Unproven(_))) {
                    self.comparison_time += start.elapsed();
                    self.compared_at = Instant::now();
                }
                self.reporter
                    .status
                    .set_progress(bytes, session.file_bytes.max(bytes + 1))?;
            }
            None if was_comparing => {
                self.reporter.stale_since = None;
                self.reporter
                    .status
                    .set_progress(session.file_bytes, session.file_bytes)?;
            }
            None => {}
        }

        if matches!(poll, Ok(Poll::Current))
            && let Some(stat) = stat
            && let Err(error) = self.save_baseline(stat)
        {
            tracing::warn!(%error, "cannot save the capture's baseline");
        }
        poll
    }

    fn backlog(&self) -> usize {
        self.session.as_ref().map_or(0, Session::backlog)
    }

    /// Releases the application's files.
    fn close_session(&mut self) {
        self.recorded = self.session.take().and_then(Session::close);
        self.reporter.pending = None;
        self.events.stop();
    }

    /// Answers a request once its transactions are recorded, and returns the time of the next step.
    fn serve(&mut self, poll: Poll, request: u64) -> Result<Next> {
        // The backlog is the number of polls after which the queued transactions are recorded.
        let backlog = self.backlog();
        let reporter = &mut self.reporter;
        if let Some(pending) = &mut reporter.pending {
            pending.polls_left -= 1;
        }
        if poll == Poll::Current {
            reporter.stale_since = None;
            // An empty message clears the error.
            reporter.set_error(String::new())?;
            if reporter.pending.is_none() && request != reporter.answered {
                reporter.pending = Some(PendingRequest {
                    number: request,
                    polls_left: backlog,
                });
            }
        }
        if let Some(pending) = reporter.pending
            && pending.polls_left == 0
        {
            reporter.answer(&self.store, pending.number)?;
        } else if request != reporter.answered {
            // A large transaction takes many short steps, so show the caller that work goes on.
            reporter.status.record_work()?;
        }

        let is_current = poll == Poll::Current && backlog == 0;
        if is_current {
            reporter.confirm_check()?;
        }

        let is_finished = is_current && request == reporter.answered;
        let next = if !is_finished {
            self.events.end_batching();
            Next::After(Duration::ZERO)
        } else if self.may_batch() && self.events.begin_batching() {
            Next::After(BATCH_INTERVAL)
        } else {
            self.events.end_batching();
            self.next_poll()
        };
        // The background comparison of a restarted capture may need an earlier step.
        let verification = self.session.as_ref().and_then(Session::verification_delay);
        Ok(match (next, verification) {
            (Next::After(pause), Some(delay)) => Next::After(pause.min(delay)),
            (_, Some(delay)) => Next::After(delay),
            (next, None) => next,
        })
    }

    /// Returns true if commits are arriving, and neither a reader nor the application would notice
    /// that several are read at once (docs/design/capture.md#reading-in-batches).
    fn may_batch(&self) -> bool {
        self.events.has_changed()
            && self.events.idle_time() < IDLE_TIMEOUT
            && !self.has_seen_reader_within(READER_TIMEOUT)
            && !self.events.has_database_changed_within(CHECKPOINT_TIMEOUT)
            && self.session.as_ref().is_some_and(Session::can_wait)
    }

    /// Returns the time of the next poll of a capture that is current, and that each event wakes.
    fn next_poll(&self) -> Next {
        let idle_time = self.events.idle_time();
        let interval = (idle_time / IDLE_TIME_PER_INTERVAL).max(MIN_POLL_INTERVAL);
        if self.events.is_polled() {
            Next::After(interval.min(MAX_POLL_INTERVAL))
        } else if idle_time >= IDLE_TIMEOUT || !self.events.has_changed() {
            Next::Idle
        } else if self.session.as_ref().is_some_and(Session::is_wal) {
            Next::After(interval)
        } else {
            // Each commit with a rollback journal ends with a file event, so no polling is needed.
            Next::After(CHECK_INTERVAL)
        }
    }

    /// Reports an error, unless it is likely to pass.
    fn report(&mut self, error: &FollowError, request: u64) -> Result<Next> {
        self.events.end_batching();
        let is_busy = matches!(error, FollowError::Busy { .. });
        let reporter = &mut self.reporter;
        let stale_time = reporter
            .stale_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        // A long comparison may meet a writer's lock briefly, and continues afterwards.
        let is_progressing = self.session.is_some()
            && !self.comparison_time.is_zero()
            && self.compared_at.elapsed() < RETRY_DELAY;
        if !is_busy || (stale_time >= STALE_TIMEOUT && !is_progressing) {
            if reporter.set_error(error.kind().label(error))? {
                tracing::error!(file = %self.location.path.display(), kind = ?error.kind(), "the file cannot be followed; see maniac_capture");
            }
            reporter.answer(&self.store, request)?;
        }
        if !is_busy {
            // Make `comparison_delay` wait for at least `RETRY_DELAY` before the next session.
            self.comparison_time = self.comparison_time.max(RETRY_DELAY / PAUSE_FACTOR);
            self.compared_at = Instant::now();
        }
        let interval = stale_time.min(self.events.idle_time()) / IDLE_TIME_PER_INTERVAL;
        Ok(Next::After(
            interval.clamp(MIN_POLL_INTERVAL, CHECK_INTERVAL),
        ))
    }

    /// Records the last transactions, releases the application's files, and uploads what is left.
    pub(crate) fn finish(mut self) {
        if self.lock.is_none() {
            // A standby has recorded nothing.
            return;
        }
        self.heartbeat
            .clone()
            .during(|| self.record_last_transactions());
        self.close_session();
        self.recorder = None;
        // The rest may take long, and no caller must wait for an answer meanwhile.
        self.lock = None;
        self.store.checkpointer().run_before_close();
        if let Err(error) = maniac_remote::finish(&self.store) {
            tracing::error!(%error, "the final upload failed");
        }
    }

    fn record_last_transactions(&mut self) {
        // A baseline needs a stamp that the next write changes, so let the clock tick first.
        if let Ok(stat) = Os.stat(&self.location.path)
            && FileStamp::is_useful(&stat)
        {
            Os.sleep(time_to_next_tick(&stat, Os.now_ms()));
            self.is_baseline_due = true;
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.recorder.is_some() && self.store.is_in_place() && Instant::now() < deadline {
            match self.poll(true) {
                Ok(Poll::Current | Poll::Unproven(_)) if self.backlog() == 0 => break,
                Ok(_) => {}
                Err(Stop::Gap(_)) => self.close_session(),
                Err(Stop::Error(error)) => {
                    tracing::error!(%error, "cannot record the last transactions");
                    break;
                }
            }
        }
    }
}
