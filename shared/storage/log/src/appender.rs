//! Serialises changes to the log among threads and processes.
//!
//! One process at a time holds the [`AppendLock`], and with it the [`TailWriter`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::append_lock::AppendLock;
use crate::error::LogError;
use crate::files::LogFiles;
use crate::head::Head;
use crate::lock::LockFile;
use crate::tail::TailWriter;

/// A writer waits for the lock at least this long, even without a busy handler. The holder may be
/// writing a large entry.
const MIN_WRITER_WAIT: Duration = Duration::from_secs(5);
/// The length of an attempt to take the lock.
const ATTEMPT: Duration = Duration::from_millis(100);
/// The length of an attempt between two calls of a busy handler.
const SHORT_ATTEMPT: Duration = Duration::from_millis(1);

/// Sleeps briefly, and returns true if the caller should keep waiting for a lock. It has the
/// contract of SQLite's busy handler.
pub type BusyHandler<'a> = &'a dyn Fn() -> bool;

/// Grants exclusive access to the `TailWriter`: by a mutex among threads, then by the `AppendLock`.
pub(crate) struct Appender {
    files: Arc<LogFiles>,
    head: Arc<Head>,
    /// `Disk::forks` when the log was opened. Locks and threads do not survive a fork.
    forks: u64,
    /// `None` if the log is read-only.
    writer: Mutex<Option<(AppendLock, TailWriter)>>,
}

impl Appender {
    pub(crate) fn new(
        files: Arc<LogFiles>,
        head: Arc<Head>,
        writer: Option<(AppendLock, TailWriter)>,
    ) -> Appender {
        Appender {
            forks: files.disk().forks(),
            files,
            head,
            writer: Mutex::new(writer),
        }
    }

    /// Fails in a forked child of the process that opened the log.
    pub(crate) fn check_process(&self) -> Result<(), LogError> {
        if self.files.disk().forks() == self.forks {
            Ok(())
        } else {
            Err(LogError::Forked {
                path: self.files.path().to_owned(),
            })
        }
    }

    /// Runs a closure with the log's handle of `LOCK`, without taking the append lock.
    pub(crate) fn with_lock_file<T>(
        &self,
        run: impl FnOnce(&LockFile) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        self.check_process()?;
        let writer = self.writer.lock();
        let Some((lock, _)) = writer.as_ref() else {
            return Err(LogError::ReadOnly {
                path: self.files.path().to_owned(),
            });
        };
        run(&lock.locks)
    }

    /// Runs a closure under the append lock, for which it waits without a limit.
    pub(crate) fn with_lock<T, E: From<LogError>>(
        &self,
        run: impl FnOnce(&TailWriter) -> Result<T, E>,
    ) -> Result<T, E> {
        // This busy handler never gives up.
        self.with_lock_or_busy(&|| true, run)
    }

    /// Runs a closure under the append lock. Fails with `AppendLockBusy` once `MIN_WRITER_WAIT` has
    /// passed and the busy handler has given up.
    pub(crate) fn with_lock_or_busy<T, E: From<LogError>>(
        &self,
        busy_handler: BusyHandler<'_>,
        run: impl FnOnce(&TailWriter) -> Result<T, E>,
    ) -> Result<T, E> {
        // Refuse a forked child, which would take the lock under its parent's number.
        self.check_process()?;
        let disk = &**self.files.disk();
        let path = || self.files.path().to_owned();
        let mut first_failure_ns = None;
        let mut is_handler_waiting = true;
        loop {
            // The mutex is released between attempts, so that each thread keeps its own deadline.
            let timeout = if is_handler_waiting && first_failure_ns.is_some() {
                // The handler counts only its own sleeps, so it must do the waiting.
                SHORT_ATTEMPT
            } else {
                ATTEMPT
            };
            if let Some(writer) = self.writer.try_lock_for(timeout) {
                let (lock, tail) = writer
                    .as_ref()
                    .ok_or_else(|| LogError::ReadOnly { path: path() })?;
                // `None` means that a live process has held the lock for the whole attempt.
                if let Some(guard) = lock.take(&self.head, disk, timeout)? {
                    let outcome = run(tail);
                    guard.release();
                    return outcome;
                }
            }

            let now_ns = disk.monotonic_ns();
            let waited = Duration::from_nanos(now_ns - *first_failure_ns.get_or_insert(now_ns));
            // Once the handler has given up, it is not called again.
            is_handler_waiting = is_handler_waiting && busy_handler();
            if !is_handler_waiting && waited >= MIN_WRITER_WAIT {
                return Err(LogError::AppendLockBusy { path: path() }.into());
            }
        }
    }

    /// Repairs what an interrupted append or a failed fsync has left, and runs a closure under the
    /// lock. Returns `None` if the log is read-only, if the lock is not available after one
    /// attempt, or if `should_run` returns false.
    pub(crate) fn try_with_lock<T, E: From<LogError>>(
        &self,
        should_run: impl FnOnce(&LockFile) -> Result<bool, E>,
        run: impl FnOnce() -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        self.check_process()?;
        let Some(writer) = self.writer.try_lock() else {
            return Ok(None);
        };
        let Some((lock, tail)) = writer.as_ref() else {
            return Ok(None);
        };
        if !should_run(&lock.locks)? {
            return Ok(None);
        }
        let Some(guard) = lock.take(&self.head, &**self.files.disk(), ATTEMPT)? else {
            return Ok(None);
        };
        let outcome = match tail.repair() {
            Ok(()) => run(),
            Err(error) => Err(E::from(error)),
        };
        guard.release();
        outcome.map(Some)
    }
}
