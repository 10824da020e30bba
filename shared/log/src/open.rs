//! Opening a log, and making one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{StoreId, Version};
use maniac_disk::{Disk, Open};
use maniac_seal::{DataKey, DataKeys, GivenKey, OpenEnvelope};
use parking_lot::Mutex;

use crate::append_lock::AppendLock;
use crate::claims::{Claims, SharedFile};
use crate::error::LogError;
use crate::head::{Head, LogEnd};
use crate::key::{self, Keys};
use crate::lock::{LockFile, LockName};
use crate::log::{Log, Syncer};
use crate::recover::{open_head, sync_names};
use crate::replica_state::ReplicaState;
use crate::segment::{self, Segment};

impl Log {
    /// Opens the log of the store at `path`, which has one. An encrypted one takes its key, and no other one takes any:
    /// else nothing is touched.
    pub fn open(disk: Arc<dyn Disk>, path: PathBuf, key: Option<&GivenKey>) -> Result<Log, LogError> {
        Log::open_as(disk, path, key, Open::Write)
    }

    /// Opens it as a process does that may not write: no file is made or changed.
    pub fn open_to_read(disk: Arc<dyn Disk>, path: PathBuf, key: Option<&GivenKey>) -> Result<Log, LogError> {
        Log::open_as(disk, path, key, Open::Read)
    }

    /// Whether `open` will recover the log at `path`: it may cut off a torn tail, and makes a `HEAD`.
    pub fn needs_recovery(disk: &dyn Disk, path: &Path) -> bool {
        !Head::is_of_this_boot(disk, path)
    }

    fn open_as(disk: Arc<dyn Disk>, path: PathBuf, key: Option<&GivenKey>, how: Open) -> Result<Log, LogError> {
        let is_encrypted = key::open(&*disk, &path, key)?.is_some();
        if segment::list(&*disk, &path)?.is_empty() {
            return Err(empty(&path));
        }
        // A file system or directory that this process may not write to can still be read.
        let lock = match matches!(how, Open::Write).then(|| LockFile::open(&*disk, &path)).transpose() {
            Ok(lock) => lock,
            Err(LogError::Io { source, .. }) if is_read_only(&source) => None,
            Err(error) => return Err(error),
        };
        let claims = Claims::open(&*disk, &segment::log_dir(&path))?;
        if let Some(lock) = &lock {
            claims.claim(SharedFile::Lock, lock.inode()?)?;
            lock.share(LockName::Open)?;
        }
        let given = key.filter(|_| is_encrypted);
        let keys = given.map(|given| Keys::begin(&disk, &path, given, lock.is_some()).map(Arc::new)).transpose()?;
        Log::open_with_keys(disk, path, lock, claims, keys)
    }

    /// Opens a backup of this log for reading, with this log's keys.
    pub fn open_backup(&self, path: &Path) -> Result<Log, LogError> {
        let claims = Claims::open(&*self.disk, &segment::log_dir(path))?;
        Log::open_with_keys(self.disk.clone(), path.to_owned(), None, claims, self.keys.clone())
    }

    fn open_with_keys(
        disk: Arc<dyn Disk>,
        path: PathBuf,
        lock: Option<LockFile>,
        claims: Claims,
        keys: Option<Arc<Keys>>,
    ) -> Result<Log, LogError> {
        let data_keys = keys.as_deref().map(|keys| keys as &dyn DataKeys);
        let open = |first| Segment::open(&*disk, &path, first, lock.is_some(), data_keys);
        let first = segment::open_first(&*disk, &path, open)?.ok_or_else(|| empty(&path))?;
        if let Some(keys) = data_keys
            && keys.store() != first.store.0
        {
            return Err(LogError::corrupt(&path.join("KEY"), 8, "the file belongs to another store"));
        }
        let head = open_head(&disk, &path, first.store, lock.as_ref(), &claims, data_keys)?;
        if lock.is_some() && !head.is_replica() && ReplicaState::is_at(&*disk, &path) {
            // Whoever made it one was killed before it could tell.
            head.set_replica();
        }
        let dir = segment::log_dir(&path);
        let directory = disk.open(&dir, Open::Read).map_err(LogError::io(&dir, "open"))?;
        let (id, created_ms) = (first.store, first.created_ms);
        Ok(Log {
            forks: disk.forks(),
            path,
            id,
            keys,
            writable: lock.is_some(),
            created_ms,
            directory,
            open: Mutex::default(),
            appender: Mutex::new(lock.map(|lock| AppendLock::new(lock, &head)).transpose()?),
            head,
            claims,
            syncer: Arc::new(Syncer::default()),
            disk,
        })
    }

    /// Whether there is a log in the directory at `path`.
    pub fn is_at(disk: &dyn Disk, path: &Path) -> bool {
        segment::list(disk, path).is_ok_and(|segments| !segments.is_empty())
    }

    /// Puts an empty log into a directory that has none. Of several processes that try, one does.
    pub fn create(disk: &Arc<dyn Disk>, path: &Path, key: Option<&GivenKey>) -> Result<(), LogError> {
        if key.is_none() {
            // Somebody wanted an encrypted store here, and did not come that far.
            key::open(&**disk, path, None)?;
        }
        let data_key = |id| key.map(|key| key::create(&**disk, path, id, &key.key)).transpose();
        Log::create_with(disk, path, &lock_recovery(&**disk, path)?, None, data_key)
    }

    /// Makes an empty log with another one's identity, and with its file `KEY` and what that holds.
    pub fn create_copy(
        disk: &Arc<dyn Disk>,
        path: &Path,
        id: StoreId,
        keys: Option<(&[u8], OpenEnvelope)>,
    ) -> Result<(), LogError> {
        Log::create_with(disk, path, &lock_recovery(&**disk, path)?, Some(id), |_| put_keys(&**disk, path, keys))
    }

    /// Puts such a log in the place of this one, unless somebody else has replaced it. False if
    /// something was written to this one.
    pub fn replace_by_copy(&self, id: StoreId, keys: Option<(&[u8], OpenEnvelope)>) -> Result<bool, LogError> {
        let (disk, path) = (&self.disk, &self.path);
        // Whoever finds no log meanwhile must not make one of its own.
        let lock = lock_recovery(&**disk, path)?;
        if !self.is_in_place() {
            return Ok(true);
        }
        self.while_nobody_appends(|| {
            if self.head.written() > Version(0) {
                return Ok(false);
            }
            let (dir, head) = (segment::log_dir(path), path.join("HEAD"));
            disk.remove(&head).map_err(LogError::io(&head, "remove"))?;
            let removed = disk.remove_directory(&dir).map_err(LogError::io(&dir, "remove"));
            let keys = |_| put_keys(&**disk, path, keys);
            let replaced = removed.and_then(|()| Log::create_with(disk, path, &lock, Some(id), keys));
            // Whoever still has the old log open must not write to it any more.
            self.head.set_replica();
            replaced.map(|()| true)
        })
    }

    fn create_with(
        disk: &Arc<dyn Disk>,
        path: &Path,
        _recovery: &LockFile,
        id: Option<StoreId>,
        data_key: impl FnOnce(StoreId) -> Result<Option<DataKey>, LogError>,
    ) -> Result<(), LogError> {
        let dir = segment::log_dir(path);
        match disk.create_directory(&dir) {
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
                return Err(LogError::io(&dir, "create the directory")(error));
            }
            _ => (),
        }
        if segment::list(&**disk, path)?.is_empty() {
            let id = match id {
                Some(id) => id,
                None => StoreId(disk.random().map_err(LogError::io(path, "find a random number for"))?),
            };
            let keys = data_key(id)?;
            let keys = keys.as_ref().map(|key| key as &dyn DataKeys);
            Segment::create(disk, path, id, Version(1), disk.now_ms(), keys)?;
            sync_names(&**disk, path)?;
        }
        Ok(())
    }

    /// Whether a key may open this log, which is open.
    pub fn check_key(&self, given: Option<&GivenKey>) -> Result<(), LogError> {
        match given {
            // Who has the process has what it has open.
            None => Ok(()),
            Some(given) => key::open(&*self.disk, &self.path, Some(given)).map(drop),
        }
    }

    /// Puts a `HEAD` beside a copy of the log that ends at `end`, on disk.
    pub fn seal_copy(&self, copy: &Path, end: LogEnd) -> Result<(), LogError> {
        key::copy(&*self.disk, &self.path, copy)?;
        Head::create(&self.disk, copy, self.id, end, None)?.sync(copy)?;
        segment::sync_dir(&*self.disk, &segment::log_dir(copy))?;
        segment::sync_dir(&*self.disk, copy)
    }
}

/// Keeps others from making or recovering a log, until it is dropped.
fn lock_recovery(disk: &dyn Disk, path: &Path) -> Result<LockFile, LogError> {
    let lock = LockFile::open(disk, path)?;
    lock.lock(LockName::Recover).map(|()| lock)
}

/// Puts down another store's file `KEY`, and gives the key that it seals with.
fn put_keys(disk: &dyn Disk, path: &Path, keys: Option<(&[u8], OpenEnvelope)>) -> Result<Option<DataKey>, LogError> {
    keys.map(|(file, keys)| key::put(disk, path, file).map(|()| keys.newest().clone())).transpose()
}

fn empty(path: &Path) -> LogError {
    LogError::NotAStore { path: path.to_owned(), reason: "its log is empty".into() }
}

fn is_read_only(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem)
}
