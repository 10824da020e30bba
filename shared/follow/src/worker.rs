//! The follower's thread: polls the file, commits its transactions, and retries after failures.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use maniac_store::{Store, Task, TaskLock};

use crate::comparison::Progress;
use crate::database_file::DatabaseFile;
use crate::error::{FollowError, Result};
use crate::frame_queue::{FrameQueue, Poll};
use crate::recorder::Recorder;
use crate::rollback_reader::RollbackReader;
use crate::status_file::StatusFile;
use crate::wal_reader::WalReader;

/// A commit updates only shared memory, so the follower has to poll. The interval is this fraction
/// of the time since the last commit, within the two limits.
const IDLE_TIME_PER_INTERVAL: u32 = 100;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);
const STANDBY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval for checking the store's location and its upload settings, and for the heartbeat.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A file that cannot be read for this long is reported as an error.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum delay after an error. It is longer if the failed attempt was slow.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const DELAY_PER_ATTEMPT_TIME: u32 = 4;
/// The time for which a stopping follower records the remaining transactions.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

enum Reader {
    Wal(Box<WalReader>),
    Rollback(RollbackReader),
}

/// The open files and locks of one uninterrupted period of following.
struct Session {
    reader: Reader,
    queue: FrameQueue,
    writer: Recorder,
    files_examined: Instant,
    /// A request that is answered when the queue has been applied up to a position.
    pending: Option<(u64, u64)>,
}

impl Session {
    fn open(store: &Arc<Store>, path: &Path, status: &StatusFile, progress: Progress<'_>) -> Result<Session> {
        let database = DatabaseFile::open(path)?;
        let (header, page_size) = (database.header()?, store.page_size() as usize);
        if let Some(header) = header.filter(|header| page_size != 0 && header.page_size != page_size) {
            let reason = format!(
                "its pages now have {} bytes, and those of {} have {page_size}. Follow it into a new store",
                header.page_size,
                store.path().display()
            );
            return Err(FollowError::refused(path, reason));
        }
        let file_page_size = header.map(|header| header.page_size);
        let (header, mut writer) = (header.filter(|header| header.is_wal), Recorder::new(store)?);
        status.set_wal(header.is_some())?;
        let reader = match header {
            Some(header) => Reader::Wal(Box::new(WalReader::open(database, header.page_size, &mut writer, progress)?)),
            None => Reader::Rollback(RollbackReader::new(database, file_page_size)),
        };
        Ok(Session { reader, queue: FrameQueue::default(), writer, files_examined: Instant::now(), pending: None })
    }

    fn poll(&mut self, progress: Progress<'_>, is_awaited: bool) -> Result<Poll> {
        match &mut self.reader {
            Reader::Rollback(reader) => reader.poll(&mut self.writer, progress, is_awaited),
            Reader::Wal(reader) => {
                let examines_files = is_awaited || self.files_examined.elapsed() >= MAX_POLL_INTERVAL;
                if examines_files {
                    self.files_examined = Instant::now();
                }
                reader.poll(&mut self.queue, examines_files)
            }
        }
    }

    fn apply_all(&mut self) -> Result<()> {
        while !self.queue.is_empty() {
            self.queue.apply_next(&mut self.writer)?;
        }
        Ok(())
    }
}

pub struct Worker {
    store: Arc<Store>,
    path: PathBuf,
    status: StatusFile,
    is_stopping: Arc<AtomicBool>,
    session: Option<Session>,
    /// The newest request that has been answered.
    answered: u64,
    last_change: Instant,
    busy_since: Option<Instant>,
    /// The error that the status file has, which is unknown at first.
    reported: Option<String>,
}

impl Worker {
    pub fn new(store: Arc<Store>, path: PathBuf, status: StatusFile, is_stopping: Arc<AtomicBool>) -> Worker {
        let last_change = Instant::now();
        let (session, busy_since, reported) = (None, None, None);
        Worker { store, path, status, is_stopping, session, answered: 0, last_change, busy_since, reported }
    }

    /// Stands by until no other follower runs. Then follows until it is stopped, or until the store
    /// is deleted or no longer names the file.
    pub fn run(mut self) -> Result<()> {
        let _lock = loop {
            if self.is_stopping() || !self.is_wanted()? {
                return Ok(());
            }
            match TaskLock::take(&**self.store.disk(), self.store.path(), Task::FollowFile)? {
                Some(lock) => break lock,
                None => drop(self.store.wait_until(Some(STANDBY_INTERVAL), || self.is_stopping())?),
            }
        };
        tracing::info!(file = %self.path.display(), "following started");
        let mut next_check = Instant::now();
        while !self.is_stopping() {
            if Instant::now() >= next_check {
                next_check = Instant::now() + STORE_CHECK_INTERVAL;
                if !self.is_wanted()? {
                    self.session = None;
                    return Ok(());
                }
                self.status.heartbeat(&self.store)?;
                if let Err(error) = maniac_remote::resume(&self.store) {
                    tracing::warn!(%error, "cannot start the uploader");
                }
            }
            let (request, start) = (self.status.last_request()?, Instant::now());
            let pause = self.step(request).unwrap_or_else(|error| self.handle_error(&error, request, start.elapsed()));
            if !pause.is_zero() {
                let has_request = || self.status.last_request().is_ok_and(|newest| newest != request);
                self.store.wait_until(Some(pause), || self.is_stopping() || has_request())?;
            }
        }
        self.finish()
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    fn is_wanted(&self) -> Result<bool> {
        Ok(self.store.is_in_place() && self.store.followed_file().path()?.as_ref() == Some(&self.path))
    }

    /// Polls once, and applies one chunk. Returns the time to pause.
    fn step(&mut self, request: u64) -> Result<Duration> {
        let (store, status, is_stopping) = (&self.store, &self.status, &self.is_stopping);
        let progress = |done, total| match is_stopping.load(Ordering::Acquire) {
            true => Err(FollowError::Interrupted),
            false => status.set_progress(done, total).and_then(|()| status.heartbeat(store)),
        };
        let session = match &mut self.session {
            Some(session) => session,
            None => self.session.insert(Session::open(&self.store, &self.path, status, &progress)?),
        };
        session.writer.maintain()?;
        let is_awaited = request != self.answered && session.pending.is_none();
        let polled = session.poll(&progress, is_awaited);
        if !matches!(polled, Ok(Poll::Current | Poll::Deferred)) {
            session.apply_all()?;
        }
        let polled = polled?;
        if polled == Poll::Gap {
            tracing::info!(file = %self.path.display(), "the file must be compared again");
            self.session = None;
            return Ok(MIN_POLL_INTERVAL);
        }
        if is_awaited && polled == Poll::Current {
            session.pending = Some((request, session.queue.end()));
        }
        if !session.queue.is_empty() {
            session.queue.apply_next(&mut session.writer)?;
            self.last_change = Instant::now();
        }
        let is_idle = session.queue.is_empty();
        let served = session.pending.take_if(|(_, position)| session.queue.has_applied(*position));
        if polled == Poll::Current {
            self.busy_since = None;
            self.report(String::new())?;
        }
        served.map_or(Ok(()), |(request, _)| self.answer(request))?;
        Ok(match is_idle && request == self.answered {
            true => (self.last_change.elapsed() / IDLE_TIME_PER_INTERVAL).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
            false => Duration::ZERO,
        })
    }

    fn answer(&mut self, request: u64) -> Result<()> {
        if std::mem::replace(&mut self.answered, request) == request {
            Ok(())
        } else {
            self.status.answer(&self.store, request)
        }
    }

    /// Releases the application's files, and reports the error unless it is likely to pass. Returns
    /// the time to pause.
    fn handle_error(&mut self, error: &FollowError, request: u64, attempt_time: Duration) -> Duration {
        let is_busy = matches!(error, FollowError::Busy { .. });
        // A reader of a rollback journal holds no lock, and remembers what it has recorded.
        self.session.take_if(|session| !is_busy || matches!(session.reader, Reader::Wal(_)));
        let is_recent = is_busy && self.busy_since.get_or_insert_with(Instant::now).elapsed() < BUSY_TIMEOUT;
        if is_recent || matches!(error, FollowError::Interrupted) {
            return MIN_POLL_INTERVAL.max(attempt_time);
        }
        let message = error.kind().label(error);
        if self.reported.as_ref() != Some(&message) {
            tracing::warn!(file = %self.path.display(), kind = ?error.kind(), "the file cannot be followed");
        }
        if let Err(error) = self.report(message).and_then(|()| self.answer(request)) {
            tracing::warn!(%error, "cannot report the follower's error");
        }
        if is_busy { MAX_POLL_INTERVAL } else { RETRY_DELAY }.max(attempt_time * DELAY_PER_ATTEMPT_TIME)
    }

    fn report(&mut self, message: String) -> Result<()> {
        if self.reported.as_ref() != Some(&message) {
            self.status.set_error(&message)?;
            self.reported = Some(message);
        }
        Ok(())
    }

    /// Records the last transactions, releases the application's files, and uploads what is left.
    fn finish(mut self) -> Result<()> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        let progress = |_, _| if Instant::now() < deadline { Ok(()) } else { Err(FollowError::Interrupted) };
        let recorded =
            self.session.take().map_or(Ok(()), |mut session| session.poll(&progress, true).and(session.apply_all()));
        self.store.checkpointer().run_before_close();
        if let Err(error) = maniac_remote::finish(&self.store) {
            tracing::warn!(%error, "the final upload failed");
        }
        recorded
    }
}
