//! The thread that uploads one open store, and the list of this process's uploads.
//!
//! `background.rs` starts, stops and waits for it, and defines the terms and the lock order.

use std::cell::Cell;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use maniac_base::{Backoff, Kind, Version};
use maniac_disk::os::ProcessLocal;
use maniac_disk::{Condvar, Disk, threads};
use maniac_store::{LogPosition, Remote, Store, Task, TaskLock, UploadProgress};
use parking_lot::Mutex;

use crate::cache::fetch_in_background;
use crate::client::bucket::{Bucket, ShouldContinue};
use crate::error::RemoteError;
use crate::files::host_disk;
use crate::lock::{lock, lock_task};
use crate::upload::uploader::{GRACE_MS, Uploader};
use crate::upload::verify::{self, Depth, VERIFY_INTERVAL_MS, record_warnings};
use crate::upload::watcher::{self, POLL_INTERVAL, Watched};

/// The delay after a failure.
const BACKOFF: Backoff = Backoff::new(MIN_BACKOFF, Duration::from_secs(30));
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// The maximum backoff while a caller waits for the upload.
const URGENT_BACKOFF: Duration = Duration::from_secs(1);
/// How long the last connection that closes waits for a bucket that is silent or keeps failing.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for the upload of another process that sends nothing.
const OTHER_PROCESS_TIMEOUT: Duration = Duration::from_secs(60);
/// A bucket that is silent for this long is reported, although its request has not failed yet.
const MAX_SILENCE: Duration = Duration::from_secs(10);
/// The interval at which a long upload saves the number of bytes that it has sent.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The delay of the bucket's next verification after a failed request.
const VERIFY_RETRY_MS: i64 = 60 * 60 * 1000;
/// The name of the operation in an `Interrupted` error.
pub(super) const WAITING: &str = "waiting for an upload";

/// Whether this process writes to the bucket, or only reads another node's progress from it.
enum Participation {
    Writer,
    Observer,
}

/// The uploads of one store in this process.
pub(super) struct Upload {
    pub store: Weak<Store>,
    pub remote: Remote,
    pub uploader: Mutex<Uploader>,
    pub bucket: Arc<Bucket>,
    /// True if the last upload failed, and must be retried even without new commits.
    pub failed: AtomicBool,
    /// Its error, if it failed because the root or index is missing or unreadable, which no retry
    /// fixes.
    pub root_error: Mutex<Option<String>>,
    /// The number of closing connections that wait for the upload. Compaction yields to them.
    pub draining: AtomicUsize,
    /// The newest version that this process knows to be in the bucket.
    pub confirmed: Mutex<Version>,
    /// The head of the store when the thread last looked for work.
    pub seen: AtomicU64,
    /// Set by a waiting caller, to make the thread skip its next pause.
    pub urgent: Mutex<bool>,
    pub wakeup: Condvar,
}

/// The uploads of this process. Removing an entry stops its thread.
pub(super) static RUNNING: ProcessLocal<Mutex<Vec<Arc<Upload>>>> =
    ProcessLocal::new(Mutex::default);

/// Returns this process's upload of the store, and forgets those whose stores are closed.
pub(super) fn running(store: &Arc<Store>) -> Option<Arc<Upload>> {
    let mut running = RUNNING.lock();
    running.retain(|upload| upload.store.strong_count() > 0);
    running
        .iter()
        .find(|upload| std::ptr::eq(upload.store.as_ptr(), &**store))
        .cloned()
}

/// Starts the background uploads and downloads that a store is configured for, unless they are
/// running. Hosts call this when they open a store.
///
/// # Errors
/// `Store` if the saved setting is unreadable, and `BadUrl` or `BadOptions` if it is invalid.
pub fn resume(store: &Arc<Store>) -> Result<(), RemoteError> {
    resume_on(&host_disk(), store)
}

pub(super) fn resume_on(disk: &Arc<dyn Disk>, store: &Arc<Store>) -> Result<(), RemoteError> {
    fetch_in_background(disk, store)?;
    if !store.is_writable() || !has_bucket_duty(store) || running(store).is_some() {
        return Ok(());
    }
    let Some(remote) = store.upload_state().remote()? else {
        return Ok(());
    };
    let bucket = Bucket::open_on(disk.clone(), &remote.url, &remote.options)?;
    let uploader = Uploader::new(bucket, remote.writer);
    start_thread(store, remote, uploader, false);
    Ok(())
}

/// Starts the store's upload thread. An existing one is kept unless `replaces` is set.
pub(super) fn start_thread(store: &Arc<Store>, remote: Remote, uploader: Uploader, replaces: bool) {
    let upload = Arc::new(Upload {
        store: Arc::downgrade(store),
        remote,
        bucket: uploader.bucket().clone(),
        uploader: Mutex::new(uploader),
        failed: AtomicBool::new(false),
        root_error: Mutex::new(None),
        draining: AtomicUsize::new(0),
        confirmed: Mutex::new(
            store
                .upload_state()
                .progress()
                .map_or(Version(0), |progress| progress.version),
        ),
        seen: AtomicU64::new(0),
        urgent: Mutex::new(false),
        wakeup: Condvar::default(),
    });
    let replaced = {
        let mut running = RUNNING.lock();
        match running
            .iter()
            .position(|other| std::ptr::eq(other.store.as_ptr(), &**store))
        {
            Some(_) if !replaces => return,
            Some(index) => Some(std::mem::replace(&mut running[index], upload.clone())),
            None => {
                running.push(upload.clone());
                None
            }
        }
    };
    // Wait until the replaced upload has noticed its cancellation.
    if let Some(replaced) = &replaced {
        drop(replaced.uploader.lock());
    }

    let bucket = upload.bucket.clone();
    let run = move || upload.run();
    // Without the thread, commits are still uploaded when the store closes, so only log a failure.
    if let Err(error) = bucket.disk().spawn("maniac-upload", Box::new(run)) {
        tracing::error!(%error, "cannot start the upload thread");
    }
}

pub(super) fn record_corruption<T>(
    store: &Store,
    result: Result<T, RemoteError>,
) -> Result<T, RemoteError> {
    if let Err(error @ (RemoteError::Corrupt { .. } | RemoteError::Empty { .. })) = &result {
        store.upload_state().set_progress(&UploadProgress {
            corruption: Some(error.to_string()),
            ..store.upload_state().progress()?
        })?;
    }
    result
}

/// Returns false for the store of a node that this process does not run.
pub(super) fn has_bucket_duty(store: &Store) -> bool {
    !store.is_replica() || store.cluster_node().runs_here()
}

/// Returns true unless another node or process of a cluster is responsible for uploads.
pub(super) fn is_uploader(store: &Store) -> bool {
    !store.is_replica() || store.cluster_node().is_leader()
}

/// An upload whose store is closed has work too: its thread must unregister it.
impl Watched for Upload {
    fn has_urgent_work(&self) -> bool {
        self.store
            .upgrade()
            .is_none_or(|store| store.head().0 != self.seen.load(Acquire))
    }

    fn has_work(&self) -> bool {
        let (Some(store), Some(mut uploader)) = (self.store.upgrade(), self.uploader.try_lock())
        else {
            // The store is closed or its uploader is in use, so let the thread decide.
            return true;
        };
        let upload_state = store.upload_state();
        let has_same_remote = || {
            upload_state
                .remote()
                .is_ok_and(|remote| remote.as_ref() == Some(&self.remote))
        };
        let has_due_task = || match upload_state.progress() {
            Ok(progress) => {
                self.is_due(&store, &uploader, &progress)
                    || self.is_verification_due(&store, &progress)
            }
            Err(_) => true,
        };
        *self.urgent.lock()
            || !self.is_registered()
            || !has_same_remote()
            || has_due_task()
            || uploader.has_compaction_due(&store)
    }

    /// After a panic, a new upload replaces this one, whose state may be inconsistent.
    fn run(self: Arc<Self>) {
        let Err(panic) = threads::catch(|| self.clone().upload_until_idle()) else {
            return;
        };
        let record = |store: Arc<Store>| -> Result<(), RemoteError> {
            let _lock = lock_task(
                self.bucket.disk(),
                store.path(),
                Task::Upload,
                WAITING,
                &|| true,
            )?;
            let before = store.upload_state().progress()?;
            Ok(store.upload_state().set_progress(&UploadProgress {
                failures: before.failures + 1,
                error: Some(panic),
                ..before
            })?)
        };
        let recorded = match self.store.upgrade() {
            Some(store) => record(store),
            None => Ok(()),
        };

        // Restart even if the panic could not be recorded.
        self.bucket.disk().sleep(threads::RESTART_DELAY);
        self.unregister();
        let resumed = match self.store.upgrade() {
            Some(store) => resume(&store),
            None => Ok(()),
        };
        if let Err(error) = recorded.and(resumed) {
            tracing::error!(%error, "cannot recover from a panic of the upload");
        }
    }
}

impl Upload {
    /// Returns true if the last attempt found the root or the index missing or unreadable.
    fn lacks_root(&self) -> bool {
        self.root_error.lock().is_some()
    }

    /// Runs the upload thread, until the watcher takes the idle upload over or the upload ends.
    fn upload_until_idle(self: Arc<Self>) {
        let mut backoff = BACKOFF;
        while let Some(store) = self.store.upgrade() {
            // Stop in a forked child, and once uploads are turned off or replaced.
            if store.check_process().is_err() || !self.is_registered() {
                break;
            }
            // The directory may be moved back, and the node may be started again, so keep polling.
            if !store.is_in_place() || !has_bucket_duty(&store) {
                drop(store);
                self.sleep(POLL_INTERVAL);
                continue;
            }
            if store
                .upload_state()
                .remote()
                .is_ok_and(|remote| remote.as_ref() != Some(&self.remote))
            {
                // Another process has changed the store's bucket setting, so start over with it.
                self.unregister();
                if let Err(error) = resume(&store) {
                    tracing::error!(%error, "cannot start uploads with the new setting");
                }
                break;
            }

            // Upload, and then do the housekeeping that is due.
            self.seen.store(store.head().0, Release);
            let sent = {
                let mut uploader = self.uploader.lock();
                let sent = self.send(&store, &mut uploader, is_uploader(&store), &|| {
                    self.is_registered()
                });
                if sent.is_ok()
                    && let Err(error) = self.compact(&store, &mut uploader)
                {
                    tracing::warn!(%error, "cannot compact the log in the bucket; the next upload retries");
                }
                // A verification can rebuild a lost root, so it runs after that failure too.
                if (sent.is_ok() || self.lacks_root())
                    && let Err(error) = self.verify_if_due(&store, &mut uploader)
                {
                    tracing::warn!(%error, "cannot record the verification of the bucket");
                }
                sent
            };
            // A full disk allows no commit, so no checkpoint would prune what has been uploaded.
            // Free the space here instead.
            if matches!(sent, Ok(true))
                && let Err(error) = store.space_guard().restore_min_free()
            {
                tracing::warn!(%error, "cannot prune the uploaded history");
            }
            drop(store);

            match sent {
                // Let commits accumulate for the upload interval.
                Ok(true) => {
                    backoff = BACKOFF;
                    self.sleep(self.bucket.interval());
                }
                // The upload is idle, so the watcher takes it over and this thread ends.
                Ok(false) if !self.has_work() && watcher::park(self.clone()) => return,
                Ok(false) => self.sleep(POLL_INTERVAL),
                Err(error) => {
                    let pause = backoff.next_delay();
                    tracing::warn!(%error, backoff = ?pause, "upload failed");
                    // Jitter keeps clients that failed together from retrying together.
                    let permille = self.bucket.disk().random().map_or(0, |random| random % 500);
                    let jittered = pause.mul_f64(0.5 + permille as f64 / 1000.0);
                    // A waiting caller can cut short only the second part of the pause.
                    self.bucket.disk().sleep(jittered.min(URGENT_BACKOFF));
                    self.sleep(jittered.saturating_sub(URGENT_BACKOFF));
                }
            }
        }
        self.unregister();
    }

    /// Sends until the bucket has `head`.
    pub(super) fn drain(&self, store: &Arc<Store>, head: Version) -> Result<(), RemoteError> {
        let refused = |reason: &str| {
            Err(RemoteError::Refused {
                reason: reason.into(),
            })
        };
        let is_alive = || !self.bucket.is_silent_for(CLOSE_TIMEOUT);
        let UploadProgress {
            failures: failures_before,
            mut bytes,
            ..
        } = store.upload_state().progress()?;
        let mut progressed_at = Instant::now();
        let mut failing_since = None;
        let send_once = || -> Result<Participation, RemoteError> {
            let mut uploader = lock(&self.uploader, WAITING, &is_alive)?;
            // A node that is no longer the leader may still finish if the root is its own.
            let writes = is_uploader(store) || uploader.read_owned(&is_alive).is_ok();
            self.send(store, &mut uploader, writes, &is_alive)?;
            Ok(if writes {
                Participation::Writer
            } else {
                Participation::Observer
            })
        };
        loop {
            let sent = send_once();
            let progress = store.upload_state().progress()?;
            // The shared byte count also grows while another process uploads.
            if progress.bytes != bytes {
                bytes = progress.bytes;
                progressed_at = Instant::now();
            }
            let keeps_failing = (sent.is_err() || progress.failures > failures_before)
                && failing_since.get_or_insert_with(Instant::now).elapsed() > CLOSE_TIMEOUT;
            if progress.version >= head || store.upload_state().remote()?.is_none() {
                return Ok(());
            }
            // A leader without a majority cannot upload, but its election has added no commit.
            if !matches!(sent, Ok(Participation::Writer))
                && store.has_only_raft_entries(progress.version, head)?
            {
                return Ok(());
            }

            match sent {
                // Only `is_alive` can have cancelled the request.
                Err(RemoteError::Interrupted { .. }) => {
                    return refused("the bucket does not answer");
                }
                Err(error) if keeps_failing || progress.is_store_corrupt || self.lacks_root() => {
                    return Err(error);
                }
                _ if progress.refused || keeps_failing => {
                    return refused(&progress.error.unwrap_or_default());
                }
                Ok(Participation::Observer) => {
                    return refused("only the leader uploads, and this node cannot reach one");
                }
                Ok(Participation::Writer) if progressed_at.elapsed() > OTHER_PROCESS_TIMEOUT => {
                    return refused("another process is still uploading");
                }
                Ok(Participation::Writer) => self.bucket.disk().sleep(MIN_BACKOFF / 10),
                Err(error) => {
                    tracing::warn!(%error, "final upload failed; retrying");
                    self.bucket.disk().sleep(MIN_BACKOFF);
                }
            }
        }
    }

    /// Writes and uploads a checkpoint if that spares the next restore much log, unless another
    /// process is uploading.
    pub(super) fn send_closing_checkpoint(&self, store: &Arc<Store>) -> Result<(), RemoteError> {
        let is_alive = || !self.bucket.is_silent_for(CLOSE_TIMEOUT);
        let mut uploader = lock(&self.uploader, WAITING, &is_alive)?;
        if !uploader.has_closing_checkpoint_due(store)? {
            return Ok(());
        }
        let Some(_lock) = self.try_lock(store)? else {
            return Ok(());
        };
        store.checkpointer().run()?;
        uploader.send_newest_checkpoint(store, &is_alive)
    }

    /// Takes the upload lock, unless another process holds it or has changed the store's bucket.
    fn try_lock(&self, store: &Store) -> Result<Option<TaskLock>, RemoteError> {
        let Some(lock) = TaskLock::take(self.bucket.disk(), store.path(), Task::Upload)? else {
            return Ok(None);
        };
        if store.upload_state().remote()?.as_ref() != Some(&self.remote) {
            return Ok(None);
        }
        Ok(Some(lock))
    }

    /// Returns false if compaction and verification must yield to an upload, or must stop.
    fn allows_housekeeping(&self, store: &Store) -> bool {
        // Only an upload reports a silent bucket, so housekeeping must not keep one waiting.
        let delays_upload =
            store.head() > *self.confirmed.lock() && self.bucket.is_silent_for(MAX_SILENCE);
        self.is_registered() && self.draining.load(Acquire) == 0 && !delays_upload
    }

    fn is_verification_due(&self, store: &Store, progress: &UploadProgress) -> bool {
        let is_old =
            self.bucket.disk().now_ms().abs_diff(progress.verified_ms) >= VERIFY_INTERVAL_MS as u64;
        // An empty bucket has nothing to verify, and a refused writer may repair nothing.
        is_old && progress.version > Version(0) && !progress.refused && is_uploader(store)
    }

    /// Runs the daily verification, unless another process is uploading.
    fn verify_if_due(
        &self,
        store: &Arc<Store>,
        uploader: &mut Uploader,
    ) -> Result<(), RemoteError> {
        let uploads = store.upload_state();
        let should_continue = || self.allows_housekeeping(store);
        if !self.is_verification_due(store, &uploads.progress()?) || !should_continue() {
            return Ok(());
        }
        let Some(_lock) = self.try_lock(store)? else {
            return Ok(());
        };

        let verified = verify::verify(uploader, store, Depth::Quick, &should_continue);
        let delay_ms = match record_corruption(store, verified) {
            Ok(_) => return Ok(()),
            // The verification has yielded to an upload, and stays due.
            Err(_) if !should_continue() => return Ok(()),
            Err(error) => {
                record_warnings(
                    store,
                    &[format!("the daily verification has failed: {error}")],
                )?;
                // A retry would soon find the same corruption, so it waits for the next day.
                if error.kind() == Kind::Corrupt {
                    VERIFY_INTERVAL_MS
                } else {
                    VERIFY_RETRY_MS
                }
            }
        };
        // Record the time that makes the next verification due after `delay_ms`.
        let verified_ms = self.bucket.disk().now_ms() + delay_ms - VERIFY_INTERVAL_MS;
        Ok(uploads.set_progress(&UploadProgress {
            verified_ms,
            ..uploads.progress()?
        })?)
    }

    /// Replaces the slices of one segment with its compressed file, unless another process is
    /// uploading.
    fn compact(&self, store: &Store, uploader: &mut Uploader) -> Result<(), RemoteError> {
        let should_continue = || self.allows_housekeeping(store);
        if !should_continue() || !is_uploader(store) || !uploader.has_compaction_due(store) {
            return Ok(());
        }
        let Some(_lock) = self.try_lock(store)? else {
            return Ok(());
        };

        let (requests_before, bytes_before) = self.bucket.totals();
        let compacted = uploader.compact(
            store,
            store.upload_state().progress()?.version,
            &should_continue,
        );
        let (requests_after, bytes_after) = self.bucket.totals();
        let mut progress = store.upload_state().progress()?;
        progress.requests += requests_after - requests_before;
        progress.bytes += bytes_after - bytes_before;
        store.upload_state().set_progress(&progress)?;
        match compacted {
            // The compaction has yielded to an upload, which is no failure.
            Err(RemoteError::Interrupted { .. }) => Ok(()),
            compacted => compacted,
        }
    }

    /// Returns false once uploads are turned off, or another upload has replaced this one.
    fn is_registered(&self) -> bool {
        RUNNING
            .lock()
            .iter()
            .any(|upload| std::ptr::eq(&**upload, self))
    }

    fn unregister(&self) {
        RUNNING
            .lock()
            .retain(|upload| !std::ptr::eq(&**upload, self));
    }

    /// Sleeps for `time`, or until a caller waits for the upload.
    fn sleep(&self, time: Duration) {
        let mut urgent = self.urgent.lock();
        if !*urgent {
            self.wakeup.wait_for(&mut urgent, time);
        }
        *urgent = false;
    }

    /// Returns true if there are new commits, a failure to retry, or a checkpoint to upload.
    fn is_due(&self, store: &Store, uploader: &Uploader, progress: &UploadProgress) -> bool {
        !progress.refused
            && (store.head() > progress.version
                || self.failed.load(Acquire)
                || uploader.has_checkpoint_due(store))
    }

    /// Uploads new commits unless another process is uploading, and saves the progress for all
    /// processes. Unless it `writes`, it only observes the leader's uploads. Returns false if idle.
    fn send(
        &self,
        store: &Arc<Store>,
        uploader: &mut Uploader,
        writes: bool,
        should_continue: ShouldContinue<'_>,
    ) -> Result<bool, RemoteError> {
        let before = store.upload_state().progress()?;
        if !self.is_due(store, uploader, &before) {
            return Ok(false);
        }

        let (requests_before, bytes_before) = uploader.bucket().totals();
        let observed = if writes {
            None
        } else {
            // Observe without the lock, which the leader may need. The sleep limits the request
            // rate.
            self.bucket.disk().sleep(MIN_BACKOFF);
            Some(uploader.observe(store, should_continue))
        };
        let Some(_lock) = self.try_lock(store)? else {
            return Ok(false);
        };
        // Read the progress again: another process may have uploaded before the lock was taken.
        let before = store.upload_state().progress()?;
        if !writes && uploader.has_seen_another() {
            // Another node writes the bucket, so the files cached for a rebase are obsolete.
            store.upload_state().clear_rebase_directory();
        }

        // Upload. The check for cancellation also reports the progress of a long upload.
        let reported_at = Cell::new(Instant::now());
        let report = || {
            if reported_at.get().elapsed() >= REPORT_INTERVAL {
                reported_at.set(Instant::now());
                let silence = self.bucket.is_silent_for(MAX_SILENCE).then(|| {
                    format!(
                        "{} does not answer: check the server and the network",
                        self.bucket.url()
                    )
                });
                let (_, bytes_now) = self.bucket.totals();
                report_progress(
                    store,
                    before.bytes + bytes_now - bytes_before,
                    before.error.clone().or(silence),
                );
            }
            should_continue()
        };
        let sent = match observed {
            Some(observed) => observed,
            None => uploader.flush(store, before.version, &report).map(Some),
        };

        // A new leader without a majority cannot write, and may not know how far its predecessor
        // has uploaded.
        let mut of_predecessor = None;
        if writes && store.is_replica() && matches!(sent, Err(RemoteError::Store(_))) {
            of_predecessor = uploader.observe(store, should_continue).unwrap_or_default();
        }

        // Save the outcome, for this process and for the others.
        let (requests_after, bytes_after) = uploader.bucket().totals();
        let mut totals = UploadProgress {
            requests: before.requests + requests_after - requests_before,
            bytes: before.bytes + bytes_after - bytes_before,
            // This is the checkpoint of another node onto which the next one would be rebased.
            foreign: if sent.is_ok() {
                uploader.foreign(store)
            } else {
                before.foreign
            },
            interval_ms: self.bucket.interval().as_millis() as u64,
            // The first upload starts the schedule of the daily verification.
            verified_ms: if before.verified_ms == 0 {
                self.bucket.disk().now_ms()
            } else {
                before.verified_ms
            },
            is_store_corrupt: false,
            ..before.clone()
        };
        if let Some((end, time_ms)) = of_predecessor
            && end.version > before.version
        {
            totals.version = end.version;
            totals.segment = end.segment;
            totals.offset = end.offset;
            totals.time_ms = time_ms;
        }
        self.failed.store(sent.is_err(), Release);
        *self.root_error.lock() = match &sent {
            Err(
                error @ (RemoteError::Empty { .. }
                | RemoteError::Corrupt { .. }
                | RemoteError::OtherFormat { .. }),
            ) => Some(error.to_string()),
            _ => None,
        };
        match sent {
            Ok(Some((end, time_ms))) if writes || end.version > before.version => {
                let LogPosition {
                    version,
                    segment,
                    offset,
                } = end;
                *self.confirmed.lock() = version;
                if writes {
                    tracing::info!(
                        url = self.bucket.url(),
                        version = version.0,
                        bytes = bytes_after - bytes_before,
                        "upload finished"
                    );
                }
                let orphans_ms = match before.orphans_ms {
                    Some(since_ms) if writes => {
                        collect_orphans(since_ms, store, uploader, should_continue)
                    }
                    unchanged => unchanged,
                };
                store.upload_state().set_progress(&UploadProgress {
                    version,
                    segment,
                    offset,
                    time_ms,
                    error: None,
                    gc_error: uploader.gc_error().map(RemoteError::to_string),
                    orphans_ms,
                    ..totals
                })?;
                Ok(version > before.version)
            }
            // The leader has not uploaded anything new yet.
            Ok(_) => {
                store.upload_state().set_progress(&totals)?;
                Ok(true)
            }
            Err(error) => {
                let failures = totals.failures + 1;
                // No retry fixes an error of this kind, such as `Fenced`, so uploads stop.
                let refused = error.kind() == Kind::Input;
                if (before.error.is_none() && error.kind() != Kind::Interrupted) || refused {
                    tracing::error!(store = %store.path().display(), %error, is_retried = !refused, "uploads have stopped");
                }
                let text = Some(error.to_string());
                let orphans_ms = store.upload_state().progress()?.orphans_ms;
                store.upload_state().set_progress(&UploadProgress {
                    failures,
                    refused,
                    // A concurrent checkpoint or key rotation can cause such an error once, so it
                    // counts only when it is repeated.
                    is_store_corrupt: error.is_local_loss() && text == before.error,
                    is_fenced: matches!(
                        error,
                        RemoteError::Fenced { .. } | RemoteError::Diverged { .. }
                    ),
                    error: text,
                    orphans_ms,
                    ..totals
                })?;
                Err(error)
            }
        }
    }
}

/// Shows all processes whether an upload advances. The caller holds the upload lock.
fn report_progress(store: &Store, bytes: u64, error: Option<String>) {
    let state = store.upload_state();
    if let Ok(progress) = state.progress()
        && (progress.bytes != bytes || progress.error != error)
        && let Err(error) = state.set_progress(&UploadProgress {
            bytes,
            error,
            ..progress
        })
    {
        tracing::debug!(%error, "cannot save the progress of the upload");
    }
}

/// Deletes the objects that interrupted uploads may have left since `since_ms`, once the grace
/// period has passed. Returns the time since which the bucket may still hold such objects.
fn collect_orphans(
    since_ms: i64,
    store: &Store,
    uploader: &mut Uploader,
    should_continue: ShouldContinue<'_>,
) -> Option<i64> {
    let now_ms = store.now_ms();
    if now_ms <= since_ms + GRACE_MS {
        return Some(since_ms);
    }
    // This is no dry run (`false`), and the grace period applies (`true`).
    match uploader.collect(store, false, true, should_continue) {
        Ok(_) => None,
        Err(error) => {
            uploader.record_gc_failure(error, now_ms);
            Some(now_ms)
        }
    }
}
