//! Serialises changes to the log among threads and processes.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::append_lock::AppendLock;
use crate::error::LogError;
use crate::files::LogFiles;
use crate::head::Head;
use crate::lock::LockFile;
use crate::tail::Tail;

/// Grants exclusive access to the `Tail`: by a mutex among threads, then by the `AppendLock`.
pub struct Appender {
    files: Arc<LogFiles>,
    head: Arc<Head>,
    /// `Disk::forks` when the log was opened. Locks and threads do not survive a fork.
    forks: u64,
    /// `None` if the log is read-only.
    writer: Mutex<Option<(AppendLock, Tail)>>,
}

impl Appender {
    pub fn new(
        files: Arc<LogFiles>,
        head: Arc<Head>,
        writer: Option<(AppendLock, Tail)>,
    ) -> Appender {
        Appender {
            forks: files.disk().forks(),
            files,
            head,
            writer: Mutex::new(writer),
        }
    }

    /// Fails in a forked child of the process that opened the log.
    pub fn check_process(&self) -> Result<(), LogError> {
        if self.files.disk().forks() == self.forks {
            Ok(())
        } else {
            Err(LogError::Forked {
                path: self.files.path().to_owned(),
            })
        }
    }

    /// Runs a closure with the log's handle of `LOCK`, without taking the append lock.
    pub fn with_lock_file<T>(
        &self,
        run: impl FnOnce(&LockFile) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        self.check_process()?;
        let writer = self.writer.lock();
        run(&writer
            .as_ref()
            .ok_or_else(|| LogError::ReadOnly {
                path: self.files.path().to_owned(),
            })?
            .0
            .locks)
    }

    /// Runs a closure under the append lock.
    pub fn with_lock<T, E: From<LogError>>(
        &self,
        run: impl FnOnce(&Tail) -> Result<T, E>,
    ) -> Result<T, E> {
        // A forked child would take the lock under its parent's number.
        self.check_process()?;
        let writer = self.writer.lock();
        let (lock, tail) = writer.as_ref().ok_or_else(|| LogError::ReadOnly {
            path: self.files.path().to_owned(),
        })?;
        let guard = lock.take(&self.head, &**self.files.disk())?;
        let outcome = run(tail);
        guard.release();
        outcome
    }

    /// Repairs the tail and runs a closure under the lock. See `Log::try_with_append_lock`.
    pub fn try_with_lock<T, E: From<LogError>>(
        &self,
        when: impl FnOnce(&LockFile) -> Result<bool, E>,
        run: impl FnOnce() -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        self.check_process()?;
        let Some(writer) = self.writer.try_lock() else {
            return Ok(None);
        };
        let Some((lock, tail)) = writer.as_ref() else {
            return Ok(None);
        };
        if !when(&lock.locks)? {
            return Ok(None);
        }
        let guard = lock.take(&self.head, &**self.files.disk())?;
        let outcome = tail.repair().map_err(E::from).and_then(|()| run());
        guard.release();
        outcome.map(Some)
    }
}
