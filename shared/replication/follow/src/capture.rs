//! Starts and stops following a file, and waits for a capture in any process.
//!
//! Callers reach a capture through the store's [`StatusFile`].

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Kind, Version};
use maniac_disk::os::{Os, access_for_copy};
use maniac_disk::{Disk, Open};
use maniac_store::{KeyChoice, OpenOptions, Store, Task, TaskLock};

use crate::error::FollowError;
use crate::files::app_file::with_suffix;
use crate::files::database::DatabaseFile;
use crate::heartbeat::Heartbeat;
use crate::location::FileLocation;
use crate::scheduler::{PeriodicCheck, Scheduled, Urgency, register};
use crate::status_file::{Phase, StatusFile, is_running};
use crate::worker::Worker;

/// The interval at which a waiting caller reports progress, and checks that a capture runs.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);

/// Receives the phase, with its completed and its total bytes. Returning false cancels the wait.
type OnProgress<'a> = &'a mut dyn FnMut(Phase, (u64, u64)) -> bool;

/// Returns true if `path` exists and is not a directory, which a store would be.
pub fn is_plain_file(path: &Path) -> bool {
    Os.stat(path).is_ok_and(|stat| !stat.is_directory)
}

/// Returns the default store of a file: `app.db.maniac` beside `app.db`, after resolving links.
pub fn default_store(file: &Path) -> PathBuf {
    with_suffix(
        &Os.resolve(file).unwrap_or_else(|_| file.to_owned()),
        ".maniac",
    )
}

/// Opens or creates the store for a file. Users who cannot read the file cannot enter a new store.
///
/// # Errors
/// `Refused` if the file is not an SQLite database, in which case nothing is created. `Io` or
/// `Store` if the store cannot be created or opened.
pub fn open_store(
    file: &Path,
    directory: &Path,
    key: &KeyChoice,
) -> Result<Arc<Store>, FollowError> {
    check_format(file)?;
    access_for_copy(file, directory)
        .and_then(|access| Os.create_directory_for(directory, access))
        .map_err(FollowError::io(directory, "create the store"))?;
    let options = OpenOptions {
        create: true,
        ..maniac_remote::open_options()
    };
    Ok(Store::open_with(directory, options, key)?)
}

fn check_in_place(store: &Store) -> Result<(), FollowError> {
    if !store.is_in_place() {
        let message = format!(
            "{} was moved, replaced or deleted while it was open: open it again",
            store.path().display()
        );
        return Err(FollowError::Reported {
            kind: Kind::NotFound,
            message,
        });
    }
    Ok(())
}

/// Refuses a store that an application may be writing, without advising to replace its content.
fn not_followed(store: &Store, file: &Path) -> FollowError {
    let reason = format!(
        "{} has data, and follows no file. If the application has moved to that store, name the store \
         instead of the file. Otherwise move that store away, or choose another one",
        store.path().display()
    );
    FollowError::refused(file, reason)
}

/// Fails unless `file` is an SQLite database that can be followed. A file that has no consistent
/// state at the moment passes, because the capture will retry.
fn check_format(file: &Path) -> Result<(), FollowError> {
    let path = Os.resolve(file).map_err(FollowError::io(file, "find"))?;
    if !is_plain_file(&path) {
        return Err(FollowError::refused(
            file,
            "it is a directory, and not an SQLite file",
        ));
    }
    match DatabaseFile::open(&path).and_then(|database| database.header()) {
        Ok(_) | Err(FollowError::Busy { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// What a new capture does if the store's main branch has the content of another database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherContent {
    /// It does not start.
    Refuse,
    /// The file replaces that content, which remains in the history.
    Replace,
}

/// Follows a file in the background. Only one capture runs for a store, and any other *stands by*
/// until that one stops. Dropping it records the last transactions and stops.
pub struct FileCapture {
    store: Arc<Store>,
    path: PathBuf,
    worker: Arc<Scheduled<Worker>>,
}

impl FileCapture {
    /// Makes the store's main branch follow `file`, and returns at once. The branch is read-only
    /// from then on, until [`unfollow`].
    ///
    /// # Errors
    /// `Refused` if the file or the store is unsuitable, and `Io` or `Store` on an I/O error.
    pub fn start(
        store: &Arc<Store>,
        file: &Path,
        other_content: OtherContent,
    ) -> Result<FileCapture, FollowError> {
        let (location, status) = FileCapture::prepare(store, file, other_content)?;
        let path = location.path.clone();
        let heartbeat = Heartbeat::new(status.clone());
        let thread_error = || FollowError::io(file, "start a thread for");
        register(Arc::downgrade(&heartbeat) as Weak<dyn PeriodicCheck>).map_err(thread_error())?;
        let worker = Scheduled::start(|waker| {
            Worker::new(store.clone(), location, status, heartbeat, waker)
        })
        .map_err(thread_error())?;
        Ok(FileCapture {
            store: store.clone(),
            path,
            worker,
        })
    }

    /// Like [`FileCapture::start`] with [`OtherContent::Refuse`], but returns `None` if this user
    /// may only read the store. Such a caller relies on [`prove_current`](crate::prove_current).
    ///
    /// # Errors
    /// As for [`FileCapture::start`].
    pub fn start_if_writable(
        store: &Arc<Store>,
        file: &Path,
    ) -> Result<Option<FileCapture>, FollowError> {
        if !StatusFile::is_read_only(store) {
            return FileCapture::start(store, file, OtherContent::Refuse).map(Some);
        }
        let path = FileLocation::of(file)?.path;
        match store.followed_file().path()? {
            Some(other) if other == path || default_store(&path) == store.path() => Ok(None),
            Some(other) => {
                let reason = format!("{} follows {}", store.path().display(), other.display());
                Err(FollowError::refused(file, reason))
            }
            None => Err(not_followed(store, file)),
        }
    }

    /// Like [`FileCapture::start`] with [`OtherContent::Replace`], but leaves reading the file to
    /// the next capture.
    ///
    /// # Errors
    /// As for [`FileCapture::start`].
    pub fn assign(store: &Arc<Store>, file: &Path) -> Result<(), FollowError> {
        let (FileLocation { path, .. }, status) =
            FileCapture::prepare(store, file, OtherContent::Replace)?;
        if let Ok(Some(header)) = DatabaseFile::open(&path).and_then(|database| database.header()) {
            status.set_wal(header.is_wal)?;
        }
        let access = Os
            .stat(&path)
            .map_err(FollowError::io(file, "find"))?
            .access;
        Ok(store.permissions().restrict_to(&path, access)?)
    }

    /// Checks that the store may follow `file`. Unless a capture runs, saves it as the followed
    /// file.
    fn prepare(
        store: &Arc<Store>,
        file: &Path,
        other_content: OtherContent,
    ) -> Result<(FileLocation, Arc<StatusFile>), FollowError> {
        check_format(file)?;
        check_in_place(store)?;
        let location = FileLocation::of(file)?;
        let status = Arc::new(StatusFile::open(store, Open::Create)?);
        let path = location.path.clone();
        let is_running = is_running(store)?;

        let refuse = |reason: &str| {
            Err(FollowError::refused(
                file,
                format!("{} {reason}", store.path().display()),
            ))
        };
        let advice = "Choose another store, or replace its content: maniac follow --replace";
        match store.followed_file().path()? {
            // The store already follows this file, possibly under another path.
            Some(other) if location.is_same_file(&other, &status)? => {}
            _ if store.is_replica() => {
                return refuse("belongs to a cluster or a bucket. Choose another store");
            }
            Some(other) if is_running => {
                return refuse(&format!("is following another file, {}", other.display()));
            }
            _ if other_content == OtherContent::Replace => {}
            // The file has been restored, or moved or copied together with its store.
            Some(other) if other == path || default_store(&path) == store.path() => {}
            Some(other) => return refuse(&format!("follows {}. {advice}", other.display())),
            // The store is empty.
            None if store.branch_head(BranchId::MAIN)? == Version(0) => {}
            None => return Err(not_followed(store, file)),
        }

        if !is_running {
            location.save(store, &status)?;
        }
        Ok((location, status))
    }

    /// Returns true if this capture has been started for `file`, and has not ended.
    pub fn follows(&self, file: &Path) -> bool {
        self.is_alive() && Os.resolve(file).is_ok_and(|path| path == self.path)
    }

    fn is_alive(&self) -> bool {
        self.worker.is_alive()
    }

    /// Waits until the store has every transaction that was committed to the file before the call.
    ///
    /// # Errors
    /// `Reported` if the file cannot be followed at present, `Timeout` after `timeout` without
    /// progress, and `Interrupted` if `on_progress` returns false. The capture keeps trying.
    pub fn catch_up(
        &self,
        timeout: Duration,
        on_progress: OnProgress<'_>,
    ) -> Result<(), FollowError> {
        let has_capture = || {
            self.worker.wake(Urgency::Immediate);
            Ok(self.is_alive())
        };
        self.store.check_process()?;
        if wait(&self.store, timeout, on_progress, &has_capture)? {
            Ok(())
        } else {
            // The capture has ended, so report why.
            self.check()
        }
    }

    /// Returns the capture's current error, without waiting.
    ///
    /// # Errors
    /// `Reported` if the file cannot be followed at present, and `Refused` if following has ended.
    pub fn check(&self) -> Result<(), FollowError> {
        if !self.is_alive() {
            check_in_place(&self.store)?;
            return Err(FollowError::refused(
                &self.path,
                "its store was deleted, or has stopped following it",
            ));
        }
        let status = StatusFile::open(&self.store, Open::Read)?.read()?;
        match status.error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

impl Drop for FileCapture {
    fn drop(&mut self) {
        if self.store.check_process().is_err() {
            // The watches and the locks belong to the parent of this forked child, so leak the
            // worker instead of releasing them.
            std::mem::forget(self.worker.clone());
            return;
        }
        if let Some(worker) = self.worker.stop() {
            worker.finish();
        }
    }
}

/// Makes the main branch writable again.
///
/// # Errors
/// `Refused` while a capture runs, and `Store` on an I/O error.
pub fn unfollow(store: &Store) -> Result<(), FollowError> {
    let Some(_lock) = TaskLock::take(&**store.disk(), store.path(), Task::FollowFile)? else {
        let message = format!(
            "another connection is following a file into {}: stop it first",
            store.path().display()
        );
        return Err(FollowError::Reported {
            kind: Kind::Busy,
            message,
        });
    };
    Ok(store.followed_file().set_path(None)?)
}

/// Asks the capture to catch up, and waits for its answer. Returns false if `has_capture` returns
/// false before that.
pub(crate) fn wait(
    store: &Store,
    timeout: Duration,
    on_progress: OnProgress<'_>,
    has_capture: &dyn Fn() -> Result<bool, FollowError>,
) -> Result<bool, FollowError> {
    let file = StatusFile::open(store, Open::Create)?;
    let request = file.request(store)?;
    let mut earlier = file.read()?;
    let mut progressed_at = Instant::now();
    while has_capture()? {
        // A read error ends this wait, so that the read below can report it.
        store.wait_until(Some(WAIT_INTERVAL), || {
            file.read().map_or(true, |status| status.answer >= request)
        })?;
        let status = file.read()?;
        let (phase, bytes) = status.phase();
        if status.answer >= request {
            return match status.error {
                Some(error) => Err(error),
                None => Ok(true),
            };
        }
        if !on_progress(phase, bytes) {
            return Err(FollowError::Interrupted);
        }
        if status.has_advanced_since(&earlier) {
            earlier = status;
            progressed_at = Instant::now();
        } else if progressed_at.elapsed() >= timeout {
            return Err(FollowError::Timeout {
                store: store.path().to_owned(),
            });
        }
    }
    Ok(false)
}
