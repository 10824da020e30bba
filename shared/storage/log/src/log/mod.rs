//! An open log: its state, appending, and purging.

mod open;
pub(crate) mod reader;
pub(crate) mod suspend;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{StoreId, Version};
use maniac_crypto::DataKeys;
use maniac_disk::{Disk, File, Open};

use crate::appender::{Appender, BusyHandler};
use crate::cipher::EntryCipher;
use crate::compress::SegmentCompressor;
use crate::error::LogError;
use crate::files::LogFiles;
use crate::head::{Head, LogEnd, TruncationCount};
use crate::inode_claims::InodeClaims;
use crate::key::{self, Keys};
use crate::lock::{LockFile, LockName};
use crate::new_entry::{Assigned, NewEntry, Prepared};
use crate::reencrypt::LogRekeying;
use crate::replica::ReplicaLog;
use crate::segment::{self, HEADER, segment_path};
use crate::shipping::LogShipping;
use crate::sync::Syncer;
use crate::tail::{AppendedRange, Durability, Proposal};

/// The maximum number of segments that are removed under one hold of the append lock.
const PURGE_BATCH: usize = 16;

/// The write-ahead log of one store. Any number of threads and processes may have it open.
///
/// # Invariants
/// - Versions are consecutive, `visible <= written` and `durable <= written` (see [`Head`]).
/// - A visible entry is never truncated. A written one can be, and its version is then reused;
///   [`Head::is_lost`] detects this.
/// - All segments but the last one are durable.
///
/// # Lock order
/// `LockName::Recover` or `LockName::Purge`, the appender's mutex, the append lock in `HEAD`, the
/// right to sync within the process, `LockName::Sync`. The locks of [`Keys`] come last. Readers
/// need no append lock.
///
/// # Examples
/// ```
/// use std::borrow::Cow;
/// use std::sync::Arc;
///
/// use maniac_base::{BranchId, PageNo, Term, Version};
/// use maniac_disk::{Disk, os::Os};
/// use maniac_log::*;
///
/// let directory = tempfile::tempdir()?;
/// let disk: Arc<dyn Disk> = Arc::new(Os);
/// create_log(&disk, directory.path(), None)?;
/// let log = Arc::new(Log::open(disk, directory.path().to_owned(), None)?);
///
/// let pages = [(PageNo(1), Stored::new(Form::Image, 512))];
/// let new_entry = NewEntry {
///     kind: EntryKind::Transaction,
///     term: Term(0),
///     branch: BranchId::MAIN,
///     base: Version(0),
///     page_size: 512,
///     page_count: 1,
///     pages: &pages,
///     stored: Box::new(|_| Ok(Cow::Borrowed(&[7; 512]))),
///     schema: &[],
///     changeset: &[],
///     derived: true,
///     fast_forward: false,
///     note: Cow::Borrowed(&[]),
/// };
/// let proposal = Proposal { entries: vec![(new_entry, None)], time_ms: log.disk().now_ms() };
/// let appended = log.append(Durability::Full, || Ok::<_, LogError>(proposal))?;
/// assert_eq!(log.visible(), Version(0));
/// log.publish(Durability::Full, &appended)?;
/// assert_eq!(log.visible(), Version(1));
///
/// let (reader, mut cursor) = log.reader()?;
/// assert_eq!(reader.read(Version(0), &mut cursor)?.header.page_count, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Log {
    files: Arc<LogFiles>,
    head: Arc<Head>,
    claims: Arc<InodeClaims>,
    syncer: Arc<Syncer>,
    appender: Appender,
    /// The segments' directory. It stays open so that a replacement cannot get the same inode.
    directory: Box<dyn File>,
    created_ms: i64,
}

impl Log {
    /// Returns the operations for a log that belongs to a cluster.
    pub fn replica(&self) -> ReplicaLog<'_> {
        ReplicaLog::new(&self.files, &self.head, &self.syncer, &self.appender)
    }

    /// Returns the operations for key rotation.
    pub fn rekeying(&self) -> LogRekeying<'_> {
        LogRekeying::new(&self.files, &self.head, &self.syncer, &self.appender)
    }

    /// Returns the operations for copying segment bytes to and from a bucket.
    pub fn shipping(&self) -> LogShipping<'_> {
        LogShipping::new(&self.files, &self.head, &self.syncer, &self.appender)
    }

    /// Returns the compressor of the log's closed segments.
    pub fn compressor(&self) -> SegmentCompressor {
        SegmentCompressor::new(self.files.clone())
    }

    /// Returns the disk that the store is on.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        self.files.disk()
    }

    /// Returns the store's directory.
    pub fn path(&self) -> &Path {
        self.files.path()
    }

    /// Returns the store's id.
    pub fn id(&self) -> StoreId {
        self.files.id()
    }

    /// Returns true if this process may write to the store.
    pub fn is_writable(&self) -> bool {
        self.files.is_writable()
    }

    /// Returns the keys, if the store is encrypted.
    pub fn keys(&self) -> Option<&Arc<Keys>> {
        self.files.keys()
    }

    /// Returns [`Log::keys`] as a trait object.
    pub fn data_keys(&self) -> Option<&dyn DataKeys> {
        self.files.data_keys()
    }

    /// Returns the first version of each segment, in ascending order.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn list(&self) -> Result<Vec<Version>, LogError> {
        self.files.list()
    }

    /// Returns [`Log::keys`] as a trait object that can outlive the log.
    pub fn shared_keys(&self) -> Option<Arc<dyn DataKeys>> {
        self.keys().cloned().map(|keys| keys as Arc<dyn DataKeys>)
    }

    /// Returns the contents of `KEY`, if the store is encrypted.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn key_file(&self) -> Result<Option<Vec<u8>>, LogError> {
        key::read(&**self.disk(), self.path())
    }

    /// Returns the state that all processes share.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Estimates the duration of an fsync from those of this process. It rises by at most an eighth
    /// at a time, which hides delays of the scheduler. Before the first fsync, it is very large.
    pub fn sync_time(&self) -> Duration {
        self.syncer.sync_time()
    }

    /// Returns the current truncation count.
    pub fn truncations(&self) -> TruncationCount {
        self.head.truncations()
    }

    /// Returns the newest version that readers may see. This normally costs one atomic load.
    pub fn visible(&self) -> Version {
        // A read-only log may have a private copy of `HEAD`. Switch to the shared file once a
        // writer has created it, so that new commits appear.
        if !self.is_writable()
            && let Err(error) = self
                .head
                .attach_shared(self.path(), self.id(), &self.claims)
        {
            tracing::debug!(%error, "cannot open the shared HEAD; the next read will retry");
        }
        self.head.visible()
    }

    /// Returns the version before the first entry, which is 0 unless the log has been purged.
    ///
    /// # Errors
    /// `NotAStore` if there is no segment; `Io` if the directory cannot be listed.
    pub fn start(&self) -> Result<Version, LogError> {
        let Some(&first) = self.list()?.first() else {
            return Err(LogError::NotAStore {
                path: self.path().to_owned(),
                reason: "its log is empty".into(),
            });
        };
        Ok(Version(first.0 - 1))
    }

    /// Returns the creation time of the segment that was oldest when the log was opened, in
    /// milliseconds since the Unix epoch.
    pub fn created_ms(&self) -> i64 {
        self.created_ms
    }

    /// Returns the number of segments, and their total length in bytes.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn size(&self) -> Result<(usize, u64), LogError> {
        let segments = self.list()?;
        let mut bytes = 0;
        for first in &segments {
            match self.disk().stat(&segment_path(self.path(), *first)) {
                Ok(stat) => bytes += stat.length,
                // The segment was purged concurrently, and counts as empty.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(LogError::io(self.path(), "stat a segment of")(error)),
            }
        }
        Ok((segments.len(), bytes))
    }

    /// Returns false if the log's directory has been deleted, moved or replaced since it was
    /// opened.
    pub fn is_in_place(&self) -> bool {
        let open = self.directory.stat();
        let at_path = self.disk().stat(&segment::log_dir(self.path()));
        matches!((open, at_path), (Ok(open), Ok(at_path)) if open.identity == at_path.identity)
    }

    /// Closes the segment to which this process has last written, which may have been deleted
    /// since. The next append opens the active one.
    pub fn release_segment(&self) {
        self.syncer.release_segment();
    }

    /// Returns true if the log belongs to a cluster, as that of a node or of a read replica. This
    /// costs one atomic load.
    pub fn is_replica(&self) -> bool {
        self.head.is_replica()
    }

    /// Writes and syncs the body of a large entry without taking the append lock. Returns `None` if
    /// the active segment is empty.
    ///
    /// # Errors
    /// `Io` if writing fails, or an error of [`NewEntry::stored`]. The log is unchanged.
    pub fn prepare(&self, new_entry: &NewEntry<'_>) -> Result<Option<Box<Prepared>>, LogError> {
        if self.head.end().position == segment::HEADER {
            // A new segment would have the same name as the empty one.
            return Ok(None);
        }
        let segment = self.files.begin_segment()?;
        // Only the layout matters here. The version, the time and the durable version are assigned
        // when the entry is appended.
        let header = new_entry.header(Assigned {
            encrypted: segment.cipher().is_some(),
            ..Assigned::default()
        });
        let start = segment::HEADER + header.frames_start();
        let nonce = self.files.nonce_for(&header)?;
        let cipher = segment
            .cipher()
            .zip(nonce)
            .map(|(cipher, nonce)| EntryCipher { cipher, nonce });
        // Leave a gap for the head, which is written at the append.
        new_entry.write_body(header, cipher, Vec::new(), start, &|bytes, offset| {
            segment.write(bytes, offset)
        })?;
        segment.sync()?;
        Ok(Some(Box::new(Prepared { segment, nonce })))
    }

    /// Appends entries atomically. `propose` supplies them, and runs under the append lock. They
    /// are committed once [`Log::publish`] succeeds.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails.
    /// `Replica` if the log belongs to a cluster, `AppendLockBusy` if another process holds the
    /// lock for some seconds, or the error of `propose`. Nothing is appended then.
    pub fn append<'a, E: From<LogError>>(
        &self,
        durability: Durability,
        propose: impl FnOnce() -> Result<Proposal<'a>, E>,
    ) -> Result<AppendedRange, E> {
        // The busy handler returns false, so the wait for the lock is not extended.
        self.append_with_busy_handler(durability, &|| false, propose)
    }

    /// Like [`Log::append`], but also waits for the lock as long as `busy_handler` returns true.
    ///
    /// # Errors
    /// As for [`Log::append`].
    pub fn append_with_busy_handler<'a, E: From<LogError>>(
        &self,
        durability: Durability,
        busy_handler: BusyHandler<'_>,
        propose: impl FnOnce() -> Result<Proposal<'a>, E>,
    ) -> Result<AppendedRange, E> {
        self.appender.with_lock_or_busy(busy_handler, |tail| {
            if self.head.is_replica() {
                return Err(LogError::Replica {
                    path: self.path().to_owned(),
                }
                .into());
            }
            // Clean up after an interrupted append or a failed fsync of any process.
            tail.repair()?;
            Ok(tail.append(durability, propose()?)?)
        })
    }

    /// Waits until appended entries have the requested durability, and makes them visible.
    ///
    /// # Errors
    /// `Io` or `Lost` if an fsync failed, in which case the entries are discarded. `Io` if the
    /// background flush cannot be started, in which case they may be visible.
    pub fn publish(&self, durability: Durability, written: &AppendedRange) -> Result<(), LogError> {
        // `Normal` promises an fsync within a second, which a background thread runs.
        if durability == Durability::Normal {
            self.syncer.sync_soon()?;
        }
        if written.published {
            return Ok(());
        }
        let version = written.end.version;
        let truncations = written.truncations;
        let Err(error) = self.syncer.durable_to(version, truncations) else {
            self.head.publish(version);
            return Ok(());
        };

        // The fsync has failed. Discard the entries that it should have covered.
        let discarded = self.appender.with_lock(|tail| {
            if self.head.sync_has_failed() {
                tail.discard_unsynced()
            } else {
                Ok(())
            }
        });
        if let Err(error) = discarded {
            tracing::warn!(%error, "cannot discard unsynced entries; the next writer will retry");
        }
        // Another writer may already have published this entry, together with a later one.
        let is_committed = durability != Durability::Full && self.head.visible() >= version;
        if is_committed && !self.head.is_lost(version, truncations) {
            Ok(())
        } else {
            Err(error)
        }
    }

    /// Takes the append lock, repairs the end of the log if necessary, and runs a closure.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails. Passes
    /// on the error of `run`.
    pub fn with_appends_blocked<T, E: From<LogError>>(
        &self,
        run: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        self.appender.with_lock(|tail| {
            tail.repair()?;
            run()
        })
    }

    /// Works like [`Log::with_appends_blocked`], but returns `None` if the log is read-only, if
    /// another thread or process keeps the lock, or if `when` returns false.
    ///
    /// # Errors
    /// `Forked`, `Io`, or the error of either closure.
    pub fn try_with_append_lock<T, E: From<LogError>>(
        &self,
        when: impl FnOnce(&LockFile) -> Result<bool, E>,
        run: impl FnOnce() -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        self.appender.try_with_lock(when, run)
    }

    /// Checks that this is the process that opened the log.
    ///
    /// # Errors
    /// `Forked` in a child process.
    pub fn check_process(&self) -> Result<(), LogError> {
        self.appender.check_process()
    }

    /// Waits until all entries up to `version` are synced. Concurrent callers in all processes
    /// share one fsync. `truncations` is the count at the time `version` was written.
    ///
    /// # Errors
    /// `Lost` if the version has been truncated; `Io` if an fsync failed.
    pub fn durable_to(
        &self,
        version: Version,
        truncations: TruncationCount,
    ) -> Result<(), LogError> {
        self.syncer.durable_to(version, truncations)
    }

    /// Makes all entries up to `version` durable and visible. Does nothing in a cluster's log,
    /// where Raft decides what is committed.
    ///
    /// # Errors
    /// Fails like [`Log::durable_to`].
    pub fn publish_up_to(
        &self,
        version: Version,
        truncations: TruncationCount,
    ) -> Result<(), LogError> {
        self.syncer.publish_up_to(version, truncations)
    }

    /// Removes the segments that end before `version`, and returns their number. The caller ensures
    /// that no reader in any process still needs them.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails. Some
    /// segments may have been removed.
    pub fn purge(&self, version: Version) -> Result<usize, LogError> {
        let mut removed = 0;
        let lock = LockFile::open(&**self.disk(), self.path())?;
        // Otherwise a compressed copy could take the place of a removed segment.
        lock.lock(LockName::Purge)?;
        loop {
            // Freeing a file's blocks is slow and happens on close, so close it outside the lock.
            let open = self.appender.with_lock(|_| self.unlink_some(version))?;
            removed += open.len();
            // A batch that is not full was the last.
            if open.len() < PURGE_BATCH {
                self.files.sync_directory()?;
                return Ok(removed);
            }
        }
    }

    /// Unlinks one batch of segments, and returns them open. The caller holds the append lock.
    fn unlink_some(&self, version: Version) -> Result<Vec<Box<dyn File>>, LogError> {
        // Never remove an entry that is not yet both visible and durable.
        let mut keep_from = version.min(self.head.visible().min(self.head.durable()).next());
        // Keep the entries that Raft has not purged: a follower may still need them.
        if let Some(state) = self.files.replica_state()? {
            let purged = state.purged.map_or(Version(0), |purged| purged.version);
            keep_from = keep_from.min(purged.next());
        }

        // A segment ends where its successor begins, so the last one is never removed.
        let segments = self.list()?;
        let mut unlinked = Vec::new();
        for pair in segments.windows(2).take(PURGE_BATCH) {
            let first = pair[0];
            let successor = pair[1];
            if successor > keep_from {
                break;
            }
            let path = segment_path(self.path(), first);
            let file = self
                .disk()
                .open(&path, Open::Read)
                .map_err(LogError::io(&path, "open"))?;
            self.files.remove_segment(first)?;
            unlinked.push(file);
        }
        Ok(unlinked)
    }

    /// Makes [`Log::end_segment`] end the active segment whatever its size.
    pub const ANY_SIZE: u64 = 0;

    /// Starts a new segment if the active one has entries and at least `bytes` bytes, so that it
    /// can be purged later. Returns the end of the log.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails.
    pub fn end_segment(&self, bytes: u64) -> Result<LogEnd, LogError> {
        self.appender.with_lock(|tail| {
            tail.repair()?;
            let end = self.head.end();
            if end.position == HEADER || end.position < bytes {
                return Ok(end);
            }
            tail.begin_append()?;
            let segment = self.syncer.active_segment()?;
            let first = end.version.next();
            let ended = tail
                .close_segment(&segment, end)
                .and_then(|()| self.files.create_segment(first, self.disk().now_ms()));
            // Close the cached handle of the old segment, which may be purged soon.
            self.syncer.release_segment();
            tail.finish_append(ended.map(|_| LogEnd {
                version: end.version,
                segment: first,
                position: HEADER,
            }))
        })
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        // A forked child must leave its parent's log alone.
        if self.is_writable() && self.check_process().is_ok() {
            self.syncer.flush();
        }
    }
}
