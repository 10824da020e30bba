//! Starts, stops and waits for the uploads of each open store that has a bucket. They run in the
//! thread of `worker.rs`, which exists while the store has work.
//!
//! The `Task::Upload` file lock lets one process upload at a time. In a cluster the leader uploads,
//! and the other nodes read its progress from the bucket. Processes that run no node do neither.
//!
//! The lock order is `Upload::uploader`, then `Task::Upload`, then `RUNNING`.
//!
//! `UploadProgress` is saved in the store, where all processes read it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Release;
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_disk::Disk;
use maniac_store::{Remote, RemoteSetting, Retention, Store, Task, TaskLock};

use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::probe::probe;
use crate::error::{RemoteError, io};
use crate::files::host_disk;
use crate::lock::{lock, lock_task};
use crate::upload::divergence::newest_commit;
use crate::upload::garbage::BucketGarbage;
use crate::upload::histories::{HistoryKind, record_diverged};
use crate::upload::uploader::Uploader;
use crate::upload::verify::{self, Depth, Verification, record_warnings};
use crate::upload::watcher::{self, POLL_INTERVAL};
use crate::upload::worker::{
    RUNNING, WAITING, has_bucket_duty, is_uploader, record_corruption, resume, resume_on, running,
    start_thread,
};

/// Opens a store's bucket. That of a running upload is preferred, since it may have credentials.
pub(crate) fn bucket_in_use(remote: &Remote) -> Result<Arc<Bucket>, RemoteError> {
    let running = RUNNING
        .lock()
        .iter()
        .find(|upload| upload.remote == *remote)
        .map(|upload| upload.bucket.clone());
    match running {
        Some(bucket) => Ok(bucket),
        None => Ok(Arc::new(Bucket::open(&remote.url, &remote.options)?)),
    }
}

/// Makes the store the writer of a bucket, saves that setting, and starts background uploads.
/// `options` is a JSON object, or empty. If the store has diverged and `replaces` is set, the
/// bucket's history is kept as a diverged history.
///
/// # Errors
/// `BadUrl`, `BadOptions` or `Storage` if the bucket is unusable. `AnotherStore` or `Diverged` if
/// it has commits that the store lacks, and `Leased` while a service owns it. In these cases the
/// store's setting is unchanged.
pub fn connect(
    store: &Arc<Store>,
    url: &str,
    options: &str,
    replaces: bool,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    connect_bucket(
        store,
        Bucket::open(url, options)?,
        replaces,
        should_continue,
    )
}

/// Like [`connect`], for an open bucket.
pub(crate) fn connect_bucket(
    store: &Arc<Store>,
    bucket: Bucket,
    replaces: bool,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let uploads = store.upload_state();
    let previous_writer = if replaces {
        // Readers notice a replaced history by its new writer, so take a new id.
        new_writer_id(store)?
    } else {
        uploads.writer_id(bucket.url())?
    };
    // A clone of a disk has the id of its original, so take a new id to fence the original off.
    let writer = if !replaces && !store.is_replica() && uploads.may_be_clone()? {
        new_writer_id(store)?
    } else {
        previous_writer
    };
    let uploader = Uploader::new(bucket, previous_writer);
    start_uploads(
        store,
        uploader,
        writer,
        should_continue,
        |uploader| match uploader.claim(store, writer, should_continue) {
            Err(RemoteError::Diverged { .. }) if replaces && !store.is_replica() => {
                // `None` accepts whichever root the bucket has now.
                uploader.supersede(store, HistoryKind::Replaced, None, should_continue)
            }
            claimed => claimed,
        },
    )
}

/// Like [`connect`], but replaces the prefix's history, even if that belongs to another store. The
/// history is kept in a folder of this `kind`. `root_checksum` names the root that is replaced.
///
/// # Errors
/// `ConcurrentUpload` if the prefix has another root, and `Refused` if the store has no commit or
/// belongs to a cluster. The prefix's history is then unchanged. Otherwise see [`connect`].
pub fn replace_history(
    store: &Arc<Store>,
    url: &str,
    options: &str,
    root_checksum: u64,
    kind: HistoryKind,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    if store.is_replica() || newest_commit(store)? == Version(0) {
        let reason = format!(
            "{} is empty or belongs to a cluster, so it does not replace the history of {url}. Stop the \
             application, move the store away, and start it with `maniac run`",
            store.path().display()
        );
        return Err(RemoteError::Refused { reason });
    }
    let writer = new_writer_id(store)?;
    let uploader = Uploader::new(Bucket::open(url, options)?, writer);
    start_uploads(store, uploader, writer, should_continue, |uploader| {
        uploader.supersede(store, kind, Some(root_checksum), should_continue)
    })
}

fn new_writer_id(store: &Store) -> Result<u128, RemoteError> {
    let random = store.disk().random();
    random.map_err(io(store.path(), "find a random number for"))
}

/// Probes the bucket, and lets `claim` write a root of `writer`. It then saves the destination, and
/// starts the store's upload thread.
fn start_uploads(
    store: &Arc<Store>,
    mut uploader: Uploader,
    writer: u128,
    should_continue: ShouldContinue<'_>,
    claim: impl FnOnce(&mut Uploader) -> Result<(), RemoteError>,
) -> Result<(), RemoteError> {
    let bucket = uploader.bucket().clone();
    let warnings = probe(&bucket, should_continue)?;
    let remote = Remote {
        url: bucket.url().to_owned(),
        options: bucket.public_options().to_owned(),
        writer,
    };
    let lock = lock_task(
        bucket.disk(),
        store.path(),
        Task::Upload,
        WAITING,
        should_continue,
    )?;
    claim(&mut uploader)?;
    // `None` says that the setting is made here, and not adopted from another node.
    store.upload_state().set_remote(Some(&remote), None)?;
    record_warnings(store, &warnings)?;
    drop(lock);
    record_diverged(&bucket, store.path(), should_continue);
    // The store of a node is uploaded only by the process that runs the node.
    if has_bucket_duty(store) {
        // `true` replaces an upload that still has the previous setting.
        start_thread(store, remote, uploader, true);
    }
    Ok(())
}

/// Adopts the setting of another node if it is newer, and starts the uploads of this process.
/// During an upload the setting is not changed, so the caller must call again.
///
/// # Errors
/// `Store` if the setting cannot be saved; otherwise see [`resume`].
pub fn adopt(store: &Arc<Store>, setting: &RemoteSetting) -> Result<(), RemoteError> {
    // An upload may change the setting before the lock is taken, so compare again afterwards.
    if *setting > store.upload_state().remote_setting()?
        && let Some(_lock) = TaskLock::take(&*host_disk(), store.path(), Task::Upload)?
        && *setting > store.upload_state().remote_setting()?
    {
        let remote = match &setting.url {
            Some(url) => Some(Remote {
                url: url.clone(),
                options: setting.options.clone(),
                writer: store.upload_state().writer_id(url)?,
            }),
            None => None,
        };
        store
            .upload_state()
            .set_remote(remote.as_ref(), Some(setting.serial))?;
    }
    resume(store)
}

/// Turns uploads off. The bucket keeps its contents.
///
/// # Errors
/// `Store` if the setting cannot be saved.
pub fn disconnect(store: &Arc<Store>) -> Result<(), RemoteError> {
    if let Some(upload) = running(store) {
        RUNNING.lock().retain(|other| !Arc::ptr_eq(other, &upload));
        // Wait until the running upload has noticed its cancellation.
        drop(upload.uploader.lock());
    }
    store.upload_state().clear_rebase_directory();
    Ok(store.upload_state().set_remote(None, None)?)
}

/// Waits until `version` is durable in the bucket, and returns the newest version that is. After
/// `timeout`, a bucket that lacks only Raft's own entries is enough.
///
/// # Errors
/// `NotUploaded` after `timeout`; the upload continues. `Refused` if uploads have stopped, or the
/// bucket is known to be incomplete. `CorruptStore` if the commits fail their own checksums.
pub fn wait(
    store: &Arc<Store>,
    version: Version,
    timeout: Duration,
    should_continue: ShouldContinue<'_>,
) -> Result<Version, RemoteError> {
    let failures_before = store.upload_state().progress()?.failures;
    let start = Instant::now();
    loop {
        if store.upload_state().remote()?.is_none() {
            return Err(RemoteError::NoRemote {
                path: store.path().display().to_string(),
            });
        }
        // Start this process's upload thread, unless it is running.
        resume(store)?;
        let progress = store.upload_state().progress()?;
        if let Some(reason) = progress.corruption {
            return Err(RemoteError::Refused { reason });
        }
        if progress.version >= version {
            return Ok(progress.version);
        }

        // Give up if waiting longer cannot help.
        if !should_continue() {
            return Err(RemoteError::Interrupted {
                what: "waiting for the bucket",
            });
        }
        if progress.is_store_corrupt && progress.failures > failures_before {
            return Err(RemoteError::CorruptStore {
                reason: progress.error.unwrap_or_default(),
            });
        }
        if progress.refused {
            return Err(RemoteError::Refused {
                reason: progress.error.unwrap_or_default(),
            });
        }
        // The error in `progress` may be that of an earlier attempt, so report the thread's own.
        if progress.failures > failures_before
            && let Some(upload) = running(store)
            && let Some(reason) = upload.root_error.lock().clone()
        {
            return Err(RemoteError::Refused { reason });
        }
        if start.elapsed() >= timeout {
            // A leader without a majority cannot upload, but its election has added no commit.
            if store.has_only_raft_entries(progress.version, version)? {
                return Ok(progress.version);
            }
            let cause = match progress.error {
                Some(error) => format!(". The last error was: {error}"),
                None => String::new(),
            };
            let reason = format!(
                "the timeout of {} ms has passed{cause}",
                timeout.as_millis()
            );
            return not_uploaded(store, version, reason);
        }

        // Make the thread skip its pause, and wait for its progress.
        if let Some(upload) = running(store) {
            *upload.urgent.lock() = true;
            upload.wakeup.notify_all();
            watcher::wake(upload);
        }
        store.wait_until(Some(POLL_INTERVAL / 4), || {
            store
                .upload_state()
                .progress()
                .is_ok_and(|now| now.version > progress.version)
        })?;
    }
}

/// Returns the completed and the total bytes of the log or checkpoint that this process is
/// uploading, or of its verification. Both are 0 if there is no such work.
pub fn transfer_progress(store: &Arc<Store>) -> (u64, u64) {
    running(store)
        .and_then(|upload| upload.bucket.transfer())
        .unwrap_or_default()
}

/// Deletes the objects that have been unreferenced for an hour. A `dry_run` only lists them.
/// With a retention of 0, it deletes the history before the newest local checkpoint at once.
///
/// # Errors
/// `NoRemote`, `Fenced` or `Refused` unless this store is the bucket's writer. `Corrupt` if a
/// referenced object is missing. After `Storage`, some garbage may have been deleted.
pub fn collect_garbage(
    store: &Arc<Store>,
    dry_run: bool,
    should_continue: ShouldContinue<'_>,
) -> Result<BucketGarbage, RemoteError> {
    with_uploader(store, should_continue, |uploader| {
        let has_grace = !matches!(
            store.retention()?,
            Retention::Versions(0) | Retention::Time(0)
        );
        if !has_grace && !dry_run {
            uploader.send_newest_checkpoint(store, should_continue)?;
        }
        uploader.collect(store, dry_run, has_grace, should_continue)
    })
}

/// Probes the bucket, checks every object that a restore may read, and uploads those again that are
/// missing or corrupt.
///
/// # Errors
/// `Corrupt` if the store cannot repair the bucket without discarding history. `Fenced` or `Leased`
/// if another instance owns the bucket.
pub fn verify(
    store: &Arc<Store>,
    depth: Depth,
    should_continue: ShouldContinue<'_>,
) -> Result<Verification, RemoteError> {
    with_uploader(store, should_continue, |uploader| {
        verify::verify(uploader, store, depth, should_continue)
    })
}

/// Runs a maintenance task while no upload runs, and records the corruption that it reports.
pub(crate) fn with_uploader<T>(
    store: &Arc<Store>,
    should_continue: ShouldContinue<'_>,
    task: impl FnOnce(&mut Uploader) -> Result<T, RemoteError>,
) -> Result<T, RemoteError> {
    resume(store)?;
    let no_remote = || RemoteError::NoRemote {
        path: store.path().display().to_string(),
    };
    if store.is_replica() && !store.cluster_node().is_leader() {
        return Err(RemoteError::Refused {
            reason:
                "in a cluster the leader writes to the bucket: run this in the leader's process"
                    .into(),
        });
    }
    let upload = running(store).ok_or_else(no_remote)?;
    let mut uploader = lock(&upload.uploader, WAITING, should_continue)?;
    let _lock = lock_task(
        uploader.bucket().disk(),
        store.path(),
        Task::Upload,
        WAITING,
        should_continue,
    )?;
    record_corruption(store, task(&mut uploader))
}

/// Uploads all commits before the process closes a store or stops its node. It waits as long as the
/// upload makes progress. A follower leaves the upload to a leader that has a majority.
///
/// # Errors
/// `NotUploaded` if the bucket stays behind. The upload resumes when the store is next opened.
pub fn finish(store: &Arc<Store>) -> Result<(), RemoteError> {
    finish_on(&host_disk(), store)
}

/// Like [`finish`], on the given disk.
pub(crate) fn finish_on(disk: &Arc<dyn Disk>, store: &Arc<Store>) -> Result<(), RemoteError> {
    // A forked child leaves the upload to the process that opened the store.
    if store.check_process().is_err() || !has_bucket_duty(store) {
        return Ok(());
    }
    // The directory was moved or deleted, so only the progress in memory can be used.
    if !store.is_in_place() {
        let Some(upload) = running(store) else {
            return Ok(());
        };
        if *upload.confirmed.lock() >= store.head() {
            return Ok(());
        }
        let reason = format!(
            "{} was moved or deleted while it was open",
            store.path().display()
        );
        return Err(RemoteError::NotUploaded {
            url: upload.remote.url.clone(),
            remote_version: *upload.confirmed.lock(),
            wanted: store.head(),
            reason,
        });
    }
    if store.upload_state().remote()?.is_none() {
        return Ok(());
    }

    let head = store.head();
    resume_on(disk, store)?;
    let Some(upload) = running(store) else {
        return Ok(());
    };
    // A read with no staleness succeeds only if a leader confirms it with a majority.
    let has_other_leader = || {
        store
            .replication_target()
            .read_within(Duration::ZERO)
            .is_ok()
            && !store.cluster_node().is_leader()
    };
    if !is_uploader(store)
        && (store.upload_state().progress()?.version >= head || has_other_leader())
    {
        return Ok(());
    }

    upload.draining.fetch_add(1, Release);
    let drained = upload.drain(store, head);
    // The other nodes of a cluster continue, so a node's close is followed by no restore.
    if drained.is_ok()
        && !store.is_replica()
        && let Err(error) = upload.send_closing_checkpoint(store)
    {
        tracing::warn!(%error, "cannot upload a checkpoint; the next restore reads more log");
    }
    upload.draining.fetch_sub(1, Release);
    match drained {
        // The error does not matter if the bucket has received the commits anyway.
        Err(error) if store.upload_state().progress()?.version < head => {
            not_uploaded(store, head, error.to_string())
        }
        _ => Ok(()),
    }
}

fn not_uploaded<T>(store: &Store, wanted: Version, reason: String) -> Result<T, RemoteError> {
    let url = store.upload_state().remote()?.unwrap_or_default().url;
    let remote_version = store.upload_state().progress()?.version;
    Err(RemoteError::NotUploaded {
        url,
        remote_version,
        wanted,
        reason,
    })
}
