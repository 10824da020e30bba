//! Opens a log and assembles its parts.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{StoreId, Version};
use maniac_crypto::{DataKeys, GivenKey, OpenEnvelope};
use maniac_disk::{Disk, Open};

use crate::append_lock::AppendLock;
use crate::appender::Appender;
use crate::copied_log::CopiedEnd;
use crate::create::{create_with, lock_recovery, put_keys};
use crate::error::LogError;
use crate::files::LogFiles;
use crate::head::read_stale_head;
use crate::head::{Head, LogEnd};
use crate::inode_claims::{InodeClaims, SharedFile};
use crate::key::{self, Keys};
use crate::lock::{LockFile, LockName};
use crate::log::Log;
use crate::open_mode::OpenMode;
use crate::recover::open_head;
use crate::replica_state::{ReplicaState, fenced_path, joining_path};
use crate::segment::{self, Segment};
use crate::sync::Syncer;
use crate::tail::TailWriter;

impl Log {
    /// Opens an existing log, and recovers it if necessary. It is read-only if the directory is.
    ///
    /// # Errors
    /// `KeyMissing`, `WrongKey` or `NotEncrypted`, before any file is changed, if `key` does not
    /// suit the store. Also fails if the log is missing, corrupt or too new, or in use by another
    /// build.
    pub fn open(
        disk: Arc<dyn Disk>,
        path: PathBuf,
        key: Option<&GivenKey>,
    ) -> Result<Log, LogError> {
        Log::open_as(disk, path, key, Open::Write)
    }

    /// Opens a log without creating or changing any file.
    ///
    /// # Errors
    /// Fails like [`Log::open`].
    pub fn open_to_read(
        disk: Arc<dyn Disk>,
        path: PathBuf,
        key: Option<&GivenKey>,
    ) -> Result<Log, LogError> {
        Log::open_as(disk, path, key, Open::Read)
    }

    /// Checks the key, takes the locks of an open log, and opens it. With `Open::Write`, it falls
    /// back to reading if the directory is not writable.
    fn open_as(
        disk: Arc<dyn Disk>,
        path: PathBuf,
        key: Option<&GivenKey>,
        how: Open,
    ) -> Result<Log, LogError> {
        let is_encrypted = key::open(&*disk, &path, key)?.is_some();
        if segment::list(&*disk, &path)?.is_empty() {
            return Err(empty(&path));
        }
        // A file system or directory that this process may not write to can still be read.
        let lock = if matches!(how, Open::Write) {
            match LockFile::open(&*disk, &path) {
                Ok(lock) => Some(lock),
                Err(LogError::Io { source, .. }) if is_read_only(&source) => None,
                Err(error) => return Err(error),
            }
        } else {
            None
        };
        let claims = InodeClaims::open(&*disk, &segment::log_dir(&path))?;
        if let Some(lock) = &lock {
            claims.claim(SharedFile::Lock, lock.inode()?)?;
            // This lock shows other builds that the store is open for writing.
            lock.share(LockName::Open)?;
        }
        let keys = match key {
            Some(given) if is_encrypted => {
                let mode = if lock.is_some() {
                    OpenMode::ReadWrite
                } else {
                    OpenMode::ReadOnly
                };
                Some(Arc::new(Keys::begin(&disk, &path, given, mode)?))
            }
            _ => None,
        };
        Log::open_with_keys(disk, path, lock, claims, keys)
    }

    /// Opens a backup of this log for reading, with this log's keys.
    ///
    /// # Errors
    /// Fails like [`Log::open`].
    pub fn open_backup(&self, path: &Path) -> Result<Log, LogError> {
        let claims = InodeClaims::open(&**self.disk(), &segment::log_dir(path))?;
        // Without a lock file, the backup is opened read-only.
        Log::open_with_keys(
            self.disk().clone(),
            path.to_owned(),
            None,
            claims,
            self.keys().cloned(),
        )
    }

    /// Examines a log that has not been recovered. Returns `None` if it has its own `HEAD`.
    ///
    /// # Errors
    /// Fails if the last segment cannot be read.
    pub fn copied_end(&self) -> Result<Option<CopiedEnd>, LogError> {
        let end = self.head.end();
        let segment = self.files.open_segment(end.segment, OpenMode::ReadOnly)?;
        let old_head = read_stale_head(&**self.disk(), self.path(), self.id());
        CopiedEnd::of(&segment, end.position, old_head)
    }

    /// Opens or recovers `HEAD`, and assembles the log. It is writable if there is a `lock`.
    fn open_with_keys(
        disk: Arc<dyn Disk>,
        path: PathBuf,
        lock: Option<LockFile>,
        claims: InodeClaims,
        keys: Option<Arc<Keys>>,
    ) -> Result<Log, LogError> {
        let data_keys = keys.as_deref().map(|keys| keys as &dyn DataKeys);
        let open = |first| Segment::open(&*disk, &path, first, OpenMode::ReadOnly, data_keys);
        // The oldest segment supplies the store's id and its creation time.
        let first = segment::open_first(&*disk, &path, open)?.ok_or_else(|| empty(&path))?;
        if let Some(keys) = data_keys
            && keys.store() != first.store.0
        {
            // The store's id is at byte 8 of `KEY`.
            return Err(LogError::corrupt(
                &path.join("KEY"),
                8,
                "the file belongs to another store",
            ));
        }

        let head = open_head(&disk, &path, first.store, lock.as_ref(), &claims, data_keys)?;
        // The file `JOINING` marks a new store that waits for its cluster. `FENCED` marks one that
        // is in the place of a node but has other data. Neither may take standalone commits.
        let is_joining = || head.written() == Version(0) && disk.stat(&joining_path(&path)).is_ok();
        let is_fenced = || disk.stat(&fenced_path(&path)).is_ok();
        // A process may have been killed between writing `RAFT` and updating `HEAD`, so complete
        // that update.
        if lock.is_some()
            && !head.is_replica()
            && (ReplicaState::is_at(&*disk, &path) || is_joining() || is_fenced())
        {
            head.set_replica();
        }

        let dir = segment::log_dir(&path);
        let directory = disk
            .open(&dir, Open::Read)
            .map_err(LogError::io(&dir, "open"))?;
        let files = Arc::new(LogFiles::new(disk, path, first.store, keys, lock.is_some()));
        let head = Arc::new(head);
        let claims = Arc::new(claims);
        let syncer = Arc::new(Syncer::new(files.clone(), head.clone()));
        let writer = match lock {
            Some(lock) => {
                let lock = AppendLock::new(lock, &head)?;
                let tail =
                    TailWriter::new(files.clone(), head.clone(), claims.clone(), syncer.clone());
                Some((lock, tail))
            }
            None => None,
        };
        let appender = Appender::new(files.clone(), head.clone(), writer);
        Ok(Log {
            files,
            head,
            claims,
            syncer,
            appender,
            directory,
            created_ms: first.created_ms,
        })
    }

    /// Replaces this empty log by an empty log with another store's id and keys. Returns false if
    /// it has entries, and true if it was replaced, by this call or an earlier one.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails. The
    /// old log may already be removed.
    pub fn replace_by_copy(
        &self,
        id: StoreId,
        keys: Option<(&[u8], OpenEnvelope)>,
    ) -> Result<bool, LogError> {
        let disk = self.disk();
        let path = self.path();
        // Prevent other processes from creating a log while there is none.
        let lock = lock_recovery(&**disk, path)?;
        // Another process has replaced the log already.
        if !self.is_in_place() {
            return Ok(true);
        }
        self.with_appends_blocked(|| {
            if self.head.written() > Version(0) {
                return Ok(false);
            }
            let dir = segment::log_dir(path);
            let head = path.join("HEAD");
            disk.remove(&head).map_err(LogError::io(&head, "remove"))?;
            let removed = disk
                .remove_directory(&dir)
                .map_err(LogError::io(&dir, "remove"));
            let keys = |_| put_keys(&**disk, path, keys);
            let replaced = removed.and_then(|()| create_with(disk, path, &lock, Some(id), keys));
            // Make appends fail in processes that still have the old log open, even after an error.
            self.head.set_replica();
            replaced?;
            Ok(true)
        })
    }

    /// Returns the id of the master key as text, or `None` if the log is not encrypted.
    ///
    /// # Errors
    /// Fails if the file `KEY` cannot be read.
    pub fn master_key_id(&self) -> Result<Option<String>, LogError> {
        key::master_id(&**self.disk(), self.path())
    }

    /// Checks the key of another connection to this open log.
    ///
    /// # Errors
    /// `WrongKey` or `NotEncrypted` if the key does not suit the store.
    pub fn check_key(&self, given: Option<&GivenKey>) -> Result<(), LogError> {
        // Without a key there is nothing to check: this process has already unlocked the store.
        if given.is_some() {
            key::open(&**self.disk(), self.path(), given)?;
        }
        Ok(())
    }

    /// Adds `KEY` and `HEAD` to a copy of the log that ends at `end`, and syncs its directories.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn finish_backup(&self, copy: &Path, end: LogEnd) -> Result<(), LogError> {
        key::copy(&**self.disk(), self.path(), copy)?;
        // A backup is a standalone store, so all its entries count as committed (`None`).
        Head::create(self.disk(), copy, self.id(), end, None)?.sync(copy)?;
        segment::sync_dir(&**self.disk(), &segment::log_dir(copy))?;
        segment::sync_dir(&**self.disk(), copy)
    }
}

fn empty(path: &Path) -> LogError {
    LogError::NotAStore {
        path: path.to_owned(),
        reason: "its log is empty".into(),
    }
}

fn is_read_only(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem)
}
