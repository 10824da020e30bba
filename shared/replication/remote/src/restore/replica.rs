//! Maintains a read replica of a bucket in the local cache.
//!
//! ```text
//!   root, polled every second ──> new log, newest checkpoint ──> cached store ──> readers
//! ```
//!
//! All processes read the same cached store, and one of them updates it. If the bucket's writer or
//! key changes, the cached files no longer match. The store is then removed, and its readers open
//! the bucket again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use maniac_base::{Kind, SourceName, Version, checksum};
use maniac_disk::os::ProcessLocal;
use maniac_disk::threads;
use maniac_disk::{Disk, Locks, Open};
use maniac_log::{LogError, Segment};
use maniac_store::{
    GivenKey, KeyChoice, LogPosition, LogSlice, OpenOptions, Store, StoreError, Task, TaskLock,
};
use parking_lot::Mutex;

use crate::cache::download::{ObjectFile, download, manifest_path, prepare_missing};
use crate::cache::{PartialPack, Purpose, disk_to_follow, open_options};
use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::fetch::fetch;
use crate::client::location::FetchMode;
use crate::client::state::BucketState;
use crate::error::{RemoteError, io};
use crate::files::{self, host_disk};
use crate::format::{StoredCheckpoint, StoredPack, StoredSlice};
use crate::restore::freshness::{record_current, record_failure};
use crate::restore::plan::check_offsets;
use crate::restore::staging::{BUCKET_GENERATION_FILE, restore_from};

/// The interval at which the bucket's root is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the thread checks whether the replica is still open.
const PAUSE: Duration = Duration::from_millis(50);
/// The number of checkpoints kept. A process that is opening the store may still use the older one.
const KEPT_CHECKPOINTS: usize = 2;

/// The buckets that this process follows, by their URLs.
static FOLLOWED: ProcessLocal<Mutex<BTreeMap<String, Weak<Store>>>> =
    ProcessLocal::new(Mutex::default);

/// Opens a read-only replica of a bucket in the local cache, and keeps it up to date while it is
/// open. If the bucket is unreachable, an existing replica is opened as it is.
///
/// # Errors
/// `Empty`, `Storage` or `Corrupt` if the bucket cannot be read. `Store` if the key is wrong or the
/// cache cannot be written.
pub fn replica(url: &str, key: &KeyChoice) -> Result<Arc<Store>, RemoteError> {
    let location = url.trim_end_matches('/');
    let SourceName {
        location: url,
        settings,
        ..
    } = SourceName::parse(location).map_err(|reason| RemoteError::Refused { reason })?;
    if let Some((name, _)) = settings.iter().find(|(name, _)| name != "cache_dir") {
        let reason = format!("the URL of a bucket has no setting {name}: it takes only cache_dir");
        return Err(RemoteError::Refused { reason });
    }
    let cache_dir = settings.last().map_or("", |(_, path)| path);

    // Find and lock the replica's directory. Another thread may open or close the replica during
    // the wait for the lock, so look it up again afterwards.
    FOLLOWED.lock().retain(|_, store| store.strong_count() > 0);
    let followed = || {
        let store = FOLLOWED.lock().get(location).and_then(Weak::upgrade);
        // A replica whose directory was removed is outdated, and must be created again.
        store.filter(|store| store.is_in_place())
    };
    let open_bucket = || Bucket::open(url, r#"{"fetch": "on_demand"}"#);
    let (path, bucket) = match followed() {
        Some(store) => (store.path().to_owned(), None),
        None => {
            let bucket = open_bucket()?;
            (replica_path(&bucket, cache_dir)?, Some(bucket))
        }
    };
    let disk = &*host_disk();
    let guard = lock(disk, &path)?;
    if let Some(_open) = followed() {
        // This checks the key, and returns the store that is already open.
        return Ok(Store::open_with(&path, open_options(), key)?);
    }

    // Bring the cached store up to date, or create it.
    let bucket = Arc::new(match bucket {
        Some(bucket) => bucket,
        None => open_bucket()?,
    });
    let given_key = key.find().map_err(|reason| StoreError::BadKey {
        path: url.into(),
        reason,
    })?;
    let mut updater = ReplicaUpdater {
        bucket,
        path: path.clone(),
        key: given_key,
        lock: None,
        store: None,
        state: None,
    };
    // An existing replica is reused unless a poll finds it `Outdated`.
    let can_reuse = Store::is_at(&path)
        && match updater.poll(&|| true) {
            Ok(outcome) => outcome == PollOutcome::Usable,
            // The bucket is being uploaded again or is unreachable, so use the cached version.
            Err(RemoteError::Empty { .. }) => true,
            Err(error) if error.kind() == Kind::Unavailable => true,
            Err(error) => return Err(error),
        };
    if !can_reuse {
        // There is no replica yet, or the bucket has a new generation of files.
        updater.lock = None;
        updater.store = None;
        files::remove_directory(disk, &path)?;
        let started_ms = disk.now_ms();
        // Restore the newest version (`None`) as a read replica (`true`), and never cancel.
        restore_from(
            &updater.bucket,
            &path,
            None,
            FetchMode::OnDemand,
            Purpose::Replica,
            &|_, _| true,
        )?;
        record_current(disk, &path, started_ms);
        // `None` clears the failure that an earlier replica may have left.
        record_failure(disk, &path, None);
    }
    let store = Store::open_with(&path, open_options(), key)?;
    drop(guard);

    // Keep following the bucket for as long as the store is open.
    FOLLOWED
        .lock()
        .insert(location.to_owned(), Arc::downgrade(&store));
    let reader = Arc::downgrade(&store);
    let run = move || {
        if let Err(panic) = threads::catch(|| updater.run(&reader)) {
            record_failure(
                &*host_disk(),
                &path,
                Some(&RemoteError::Refused { reason: panic }),
            );
        }
    };
    // Without the thread, the replica stays at its current version.
    if let Err(error) = disk.spawn("maniac-follow", Box::new(run)) {
        tracing::warn!(%error, "cannot start the replica thread");
    }
    Ok(store)
}

/// Takes the lock that serializes creating, opening and removing a replica.
pub(crate) fn lock(disk: &dyn Disk, store: &Path) -> Result<Box<dyn Locks>, RemoteError> {
    let path = store.with_extension("lock");
    let locks = disk.locks(&path).map_err(io(&path, "open"))?;
    // This waits for an exclusive lock on byte 0.
    locks.lock(0).map_err(io(&path, "lock"))?;
    Ok(locks)
}

/// Returns the path of a bucket's replica, and creates the cache directory.
pub(crate) fn replica_path(bucket: &Bucket, cache_dir: &str) -> Result<PathBuf, RemoteError> {
    let disk = bucket.disk();
    // An empty `cache_dir` has no absolute form, so it selects the default.
    let configured = std::path::absolute(cache_dir).ok();
    let cache = configured
        .or_else(maniac_disk::os::cache_directory)
        .unwrap_or_else(|| std::env::temp_dir().join("maniac"));
    files::create_directories(disk, &cache).map_err(|error| {
        let kind = if error.kind() == Kind::Full {
            Kind::Full
        } else {
            Kind::Unavailable
        };
        let reason = format!("{error}. Set MANIAC_CACHE_DIR to a writable directory");
        RemoteError::storage(bucket.url(), "creating the cache", kind, reason)
    })?;
    // A replica is private, so users who share the directory each have their own.
    let user = maniac_disk::os::process_access().user;
    Ok(cache.join(format!(
        "{:016x}-{user}.maniac",
        checksum(bucket.address().as_bytes())
    )))
}

/// What a poll of the bucket has found out about the replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PollOutcome {
    /// Readers can keep using the replica, although it may be behind the bucket.
    Usable,
    /// The bucket no longer continues the replica, which must be recreated.
    Outdated,
}

/// Polls a bucket, and applies its changes to the replica.
struct ReplicaUpdater {
    bucket: Arc<Bucket>,
    path: PathBuf,
    key: Option<GivenKey>,
    /// The writable handle of the replica, while this process holds the `Task::Follow` lock.
    store: Option<Arc<Store>>,
    lock: Option<TaskLock>,
    state: Option<BucketState>,
}

impl ReplicaUpdater {
    /// Polls the bucket until the readers have closed the replica, or it has been removed.
    fn run(mut self, reader: &Weak<Store>) {
        let has_reader = || reader.upgrade().is_some_and(|store| store.is_in_place());
        let mut passed = Duration::ZERO;
        while has_reader() {
            if passed < POLL_INTERVAL {
                self.bucket.disk().sleep(PAUSE);
                passed += PAUSE;
                continue;
            }
            passed = Duration::ZERO;
            // After an error, readers keep the cached version until a later poll succeeds.
            if matches!(self.poll(&has_reader), Ok(PollOutcome::Outdated)) {
                // If the removal fails, the next poll retries it.
                let disk = self.bucket.disk();
                let remove = || -> Result<(), RemoteError> {
                    let _lock = lock(disk, &self.path)?;
                    if has_reader() {
                        files::remove_directory(disk, &self.path)?;
                    }
                    Ok(())
                };
                match remove() {
                    Ok(()) => {
                        tracing::info!(url = self.bucket.url(), "discarded an outdated replica")
                    }
                    Err(error) => tracing::warn!(%error, "cannot discard an outdated replica"),
                }
            }
        }
    }

    /// Calls `follow`, and records its outcome for the readers in all processes.
    fn poll(&mut self, should_continue: ShouldContinue<'_>) -> Result<PollOutcome, RemoteError> {
        let outcome = self.follow(should_continue);
        if let Err(error) = &outcome
            && should_continue()
        {
            tracing::warn!(%error, "cannot refresh a replica");
        }
        // Only the process that updates the replica reports on it.
        if self.lock.is_some() && should_continue() {
            record_failure(self.bucket.disk(), &self.path, outcome.as_ref().err());
        }
        outcome
    }

    /// Applies the bucket's new log and checkpoint, unless another process follows it.
    fn follow(&mut self, should_continue: ShouldContinue<'_>) -> Result<PollOutcome, RemoteError> {
        let disk = self.bucket.disk();
        if self.lock.is_none() {
            self.lock = TaskLock::take(disk, &self.path, Task::Follow)?;
        }
        if self.lock.is_none() {
            // Another process updates the replica.
            return Ok(PollOutcome::Usable);
        }

        // Read the root, and check that it has changed and still belongs to the replica's files.
        let started_ms = disk.now_ms();
        let state = BucketState::read_since(&self.bucket, self.state.as_ref(), should_continue)?;
        let state = match state {
            Some(state) => state,
            // The root has not changed since the last complete update.
            None if self.state.is_some() => {
                record_current(disk, &self.path, started_ms);
                return Ok(PollOutcome::Usable);
            }
            None => {
                return Err(RemoteError::Empty {
                    url: self.bucket.url().to_owned(),
                });
            }
        };
        if files::read_text(disk, &self.path.join(BUCKET_GENERATION_FILE)).ok()
            != Some(state.bucket_generation())
        {
            return Ok(PollOutcome::Outdated);
        }

        if self.store.is_none() {
            let disk = disk_to_follow(&self.bucket);
            self.store = Some(Store::open_on_with(
                disk,
                &self.path,
                OpenOptions::default(),
                self.key.as_ref(),
            )?);
        }
        let store = self.store.as_ref().expect("it is open");
        let checkpoint = state.index.checkpoints.last();
        // A new writer may reuse a pack number for different contents, which outdates the replica.
        let is_replaced = |pack: &StoredPack| {
            PartialPack::open(disk, &store.replication_source().pack_path(pack.number))
                .is_ok_and(|cached| cached.object() != pack.name())
        };
        if checkpoint.is_some_and(|checkpoint| checkpoint.packs.iter().any(is_replaced)) {
            return Ok(PollOutcome::Outdated);
        }

        // Checkpoints come before the log, because a bulk transaction cannot be read without its
        // own.
        // This position follows the whole log, so that it excludes no checkpoint.
        let anywhere = LogPosition {
            version: Version(u64::MAX),
            segment: Version(u64::MAX),
            offset: 0,
        };
        let newest = store
            .replication_source()
            .newest_checkpoint(anywhere)?
            .map_or(Version(0), |newest| newest.version);
        let has_new_checkpoint = checkpoint.is_some_and(|at| at.version > newest.min(store.head()));
        for checkpoint in state
            .index
            .checkpoints
            .iter()
            .filter(|at| at.version > newest)
        {
            if checkpoint.packs.iter().any(is_replaced) {
                return Ok(PollOutcome::Outdated);
            }
            self.download_checkpoint(checkpoint, should_continue)?;
        }

        if !self.append_log(store, &state, should_continue)? {
            // The missing log has expired. Skip to the newest checkpoint, or wait for one.
            let Some(checkpoint) = checkpoint else {
                return Ok(PollOutcome::Usable);
            };
            let skipped = self.skip_to(store, &state, checkpoint, should_continue)?;
            if !skipped || !self.append_log(store, &state, should_continue)? {
                return Ok(PollOutcome::Usable);
            }
        }

        if has_new_checkpoint {
            store.pruner().keep_newest(KEPT_CHECKPOINTS)?;
        }
        record_current(disk, &self.path, started_ms);
        self.state = Some(state);
        Ok(PollOutcome::Usable)
    }

    /// Appends the bucket's new log entries to the replica. Returns false if there is a gap.
    fn append_log(
        &self,
        store: &Store,
        state: &BucketState,
        should_continue: ShouldContinue<'_>,
    ) -> Result<bool, RemoteError> {
        for (slice, source) in sources(state) {
            let end = store.log().head().end();
            let LogSlice { segment, start, .. } = slice;
            let is_appended =
                segment < end.segment || (segment == end.segment && slice.end <= end.position);
            if is_appended {
                continue;
            }
            let from = if segment == end.segment {
                end.position
            } else {
                0
            };
            // Bytes are missing before the slice, or versions are missing before its segment.
            let has_gap = start > from || (segment > end.segment && segment != end.version.next());
            if has_gap {
                return Ok(false);
            }
            store
                .log()
                .shipping()
                .append_bytes(segment, from, slice.end, |path| {
                    self.write(store, slice, &source, from, path, should_continue)
                })?;
        }
        Ok(true)
    }

    /// Skips a gap by installing a checkpoint and the segment that follows it. Returns false if the
    /// bucket does not have enough of that segment yet.
    fn skip_to(
        &self,
        store: &Store,
        state: &BucketState,
        checkpoint: &StoredCheckpoint,
        should_continue: ShouldContinue<'_>,
    ) -> Result<bool, RemoteError> {
        let slices: Vec<_> = sources(state)
            .filter(|(slice, _)| slice.segment == checkpoint.segment)
            .collect();
        let (Some((first, _)), Some((last, _))) = (slices.first(), slices.last()) else {
            return Ok(false);
        };
        // The segment must be there from its start up to the checkpoint's version.
        if first.start > 0 || last.last < checkpoint.version {
            return Ok(false);
        }
        check_offsets(&self.bucket, slices.iter().map(|(slice, _)| *slice))?;
        self.download_checkpoint(checkpoint, should_continue)?;
        store.log().shipping().skip_to(
            checkpoint.segment,
            last.end,
            |path| -> Result<(), RemoteError> {
                for (slice, source) in &slices {
                    self.write(store, *slice, source, slice.start, path, should_continue)?;
                }
                Ok(())
            },
        )?;
        // The older checkpoints lie before the gap, so no log leads from them to the head.
        store.pruner().keep_newest(1)?;
        Ok(true)
    }

    /// Copies a slice into its segment file, starting at the segment offset `from`.
    fn write(
        &self,
        store: &Store,
        slice: LogSlice,
        source: &SliceBytes<'_>,
        from: u64,
        path: &Path,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let disk = self.bucket.disk();
        let start = from - slice.start;
        let end = slice.end - slice.start;
        let file = disk.open(path, Open::Write).map_err(io(path, "open"))?;
        let object = match source {
            SliceBytes::Root(bytes) => {
                return file
                    .write_all_at(&bytes[start as usize..], from)
                    .map_err(io(path, "write"));
            }
            // The replica's log is not compressed, so a compressed segment is unpacked into it.
            SliceBytes::Object(stored) if stored.compressed_bytes.is_some() => {
                let mut write = |bytes: &[u8], at| {
                    file.write_all_at(bytes, at)
                        .map_err(LogError::io(path, "write"))
                };
                let segment = self.download_compressed(store, stored, should_continue)?;
                return Ok(segment.decompress(from..slice.end, &mut write)?);
            }
            SliceBytes::Object(stored) => ObjectFile::slice(stored, path.to_owned()),
        };
        object.check_length(&self.bucket, should_continue)?;
        let parts = object.parts(start..end, file.into());
        fetch(
            &self.bucket,
            "following the bucket",
            parts,
            &Arc::default(),
            should_continue,
        )
    }

    /// Downloads and opens a compressed segment, which has no name in the replica afterwards.
    fn download_compressed(
        &self,
        store: &Store,
        stored: &StoredSlice,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Segment, RemoteError> {
        let disk = self.bucket.disk();
        let path = self.path.join("download.new");
        files::remove(disk, &path)?;
        // There are no packs to download, so the `false` that concerns them has no effect.
        download(
            &self.bucket,
            &[ObjectFile::slice(stored, path.clone())],
            &[],
            false,
            &|_, _| should_continue(),
        )?;
        let segment = store
            .log()
            .shipping()
            .downloaded_segment(stored.slice.segment, &path);
        files::remove(disk, &path)?;
        Ok(segment?)
    }

    /// Adds a checkpoint to the catalog. It takes effect once the log reaches its version.
    fn download_checkpoint(
        &self,
        checkpoint: &StoredCheckpoint,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let disk = self.bucket.disk();
        let packs = prepare_missing(&self.bucket, &self.path, &checkpoint.packs, should_continue)?;
        let path = manifest_path(&self.path, checkpoint.version);
        // Download under another name, so that no reader sees an incomplete manifest.
        let partial = path.with_extension("new");
        let manifest = ObjectFile::manifest(checkpoint, partial.clone());
        // With `false`, only the blocks that are needed to open each pack are downloaded.
        download(&self.bucket, &[manifest], &packs, false, &|_, _| {
            should_continue()
        })?;
        disk.rename(&partial, &path)
            .map_err(io(&path, "rename a file to"))
    }
}

/// The location of a slice's bytes.
enum SliceBytes<'a> {
    Object(&'a StoredSlice),
    /// The slice is inlined in the root.
    Root(&'a [u8]),
}

/// Returns the bucket's log slices in order, with their locations.
fn sources(state: &BucketState) -> impl Iterator<Item = (LogSlice, SliceBytes<'_>)> {
    let inline = state
        .root
        .inline
        .as_ref()
        .map(|(slice, bytes)| (*slice, SliceBytes::Root(bytes)));
    state
        .slices()
        .map(|stored| (stored.slice, SliceBytes::Object(stored)))
        .chain(inline)
}
