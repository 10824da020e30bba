//! Downloads the history that a store lacks from its bucket. See
//! docs/design/buckets.md#older-history.
//!
//! A *span* is the history between two of the bucket's checkpoints. It is restored lazily into a
//! scratch directory, and passed to the reader as a log. `request.oldest` is the version and the
//! commit time of the oldest checkpoint that the store itself has.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{Kind, Version};
use maniac_disk::os::process_access;
use maniac_log::Log;
use maniac_store::{ArchiveRequest, Archived, Store, StoreError, VersionRef};

use crate::cache::{Purpose, is_interrupted, origin, restored_disk};
use crate::client::bucket::Bucket;
use crate::client::state::BucketState;
use crate::error::{RemoteError, io};
use crate::files::{self, host_disk};
use crate::format::StoredCheckpoint;
use crate::restore::replica::{lock, replica_path};
use crate::restore::staging::download_span;
use crate::upload::background::bucket_in_use;
use crate::upload::writer::{WriterId, is_node};

/// A read fails if the bucket is silent for this long.
const TIMEOUT: Duration = Duration::from_secs(10);

type Receiver<'a> = &'a mut dyn FnMut(Archived) -> Result<(), StoreError>;

/// Lets the readers of a store reach the retained versions that only its bucket has.
pub fn use_archive(store: &Store) {
    store.set_archive(|request, receive| {
        read(request, receive).map_err(|error| StoreError::Archive {
            oldest: request.oldest.0,
            // Unless the query was cancelled, it was `TIMEOUT` that interrupted the read.
            kind: if error.kind() == Kind::Interrupted && !is_interrupted() {
                Kind::Unavailable
            } else {
                error.kind()
            },
            reason: error.to_string(),
        })
    });
}

/// Returns the directory in a store that holds a span during its download.
pub(crate) fn scratch_in(store: &Path) -> PathBuf {
    store.join("download")
}

/// Returns the directory for the same purpose, for a user who cannot write to the store.
pub(crate) fn scratch_beside(replica: &Path) -> PathBuf {
    replica.with_extension("download.d")
}

/// Passes to `receive` the span of history that has the requested version, or else the version at
/// which the available history starts.
fn read(request: &ArchiveRequest<'_>, receive: Receiver<'_>) -> Result<(), RemoteError> {
    let log = request.log;
    let (oldest, oldest_ms) = request.oldest;

    // Find a bucket whose history leads to this store.
    let bucket = match &request.remote {
        Some(remote) => Some(bucket_in_use(remote)?),
        // A partly downloaded store names its bucket in the file `ORIGIN`.
        None => origin::read(&host_disk(), log.path())?.map(|origin| origin.bucket),
    };
    // Otherwise use the bucket from which the store was restored, if that can be read.
    let Some(bucket) = bucket.or_else(|| reachable_source(log.path())) else {
        return Ok(receive(Archived::StartsAt(oldest, oldest_ms))?);
    };
    let should_continue = || !is_interrupted() && !bucket.is_silent_for(TIMEOUT);
    // Another writer may have replaced the history, so `precedes` checks that it leads to the
    // store's oldest checkpoint.
    let state =
        BucketState::read(&bucket, &should_continue)?.filter(|state| precedes(state, request));
    let Some(mut state) = state else {
        return Ok(receive(Archived::StartsAt(oldest, oldest_ms))?);
    };

    // The span ends at the first checkpoint after the requested version.
    // A log that begins at version 1 can be read without any checkpoint.
    let has_first_segment = state
        .log()
        .next()
        .is_some_and(|slice| slice.segment == Version(1));
    let checkpoints = &mut state.index.checkpoints;
    checkpoints.retain(|checkpoint| checkpoint.version < oldest);
    let is_early_enough = |checkpoint: &StoredCheckpoint| match request.wanted {
        VersionRef::Version(version) => checkpoint.version <= *version,
        VersionRef::Time(ms) | VersionRef::AtOrBefore(ms) => checkpoint.time_ms <= *ms,
        VersionRef::Tag(_) => false,
    };
    let last_early = checkpoints.iter().rposition(is_early_enough);
    let later = checkpoints.split_off(last_early.map_or(0, |index| index + 1));
    let (end, end_ms) = match later.first() {
        Some(checkpoint) => (checkpoint.version, checkpoint.time_ms),
        None => (oldest, oldest_ms),
    };
    if checkpoints.is_empty() && !has_first_segment {
        // The requested point precedes everything that the bucket can restore.
        return Ok(receive(Archived::StartsAt(end, end_ms))?);
    }

    with_scratch(&bucket, log.path(), &mut |path| {
        let key = match log.keys() {
            Some(keys) => keys.choice().find().map_err(|reason| StoreError::BadKey {
                path: log.path().to_owned(),
                reason,
            })?,
            None => None,
        };
        download_span(&bucket, &state, path, end, key.as_ref(), &|_, _| {
            should_continue()
        })?;
        let span = Log::open(
            restored_disk(bucket.clone(), Purpose::Store),
            path.to_owned(),
            key.as_ref(),
        )?;
        Ok(receive(Archived::Span(Arc::new(span)))?)
    })
}

/// Returns the bucket from which a store was restored. The store must stay usable without that
/// bucket, so a failure to read it is only logged.
fn reachable_source(store: &Path) -> Option<Arc<Bucket>> {
    let reach = || -> Result<Option<Arc<Bucket>>, RemoteError> {
        let Some(bucket) = origin::source(store)? else {
            return Ok(None);
        };
        let should_continue = || !is_interrupted() && !bucket.is_silent_for(TIMEOUT);
        BucketState::read(&bucket, &should_continue)?;
        Ok(Some(bucket))
    };
    match reach() {
        Ok(bucket) => bucket,
        Err(error) => {
            tracing::error!(%error, "cannot read the history from before the restore");
            None
        }
    }
}

/// Returns true if the bucket's history leads to the store's oldest checkpoint. Another writer may
/// have replaced it with one that has the same version numbers.
fn precedes(state: &BucketState, request: &ArchiveRequest<'_>) -> bool {
    let writer = state.root.writer;
    // The root's writer is this store directory, or another node of the same cluster. The history
    // of any other writer must have the store's oldest checkpoint.
    let is_own = request
        .remote
        .as_ref()
        .is_some_and(|remote| WriterId(remote.writer).matches(writer))
        || (request.log.is_replica() && is_node(writer));
    state.root.store == request.log.id().0
        && state.root.end.version >= request.oldest.0
        && (is_own
            || state
                .index
                .checkpoints
                .iter()
                .any(|at| (at.version, at.time_ms) == request.oldest))
}

/// Calls `run` with an empty private directory, and removes that. Open files stay readable.
fn with_scratch(
    bucket: &Bucket,
    store: &Path,
    run: &mut dyn FnMut(&Path) -> Result<(), RemoteError>,
) -> Result<(), RemoteError> {
    let disk = bucket.disk();
    let locked = |path: PathBuf| lock(disk, &path).map(|lock| (path, lock));
    let (path, _lock) = match locked(scratch_in(store)) {
        Ok(scratch) => scratch,
        // The user may be unable to write to the store, so use the directory of cached replicas.
        Err(_) => locked(scratch_beside(&replica_path(bucket, "")?))?,
    };
    files::remove_directory(disk, &path)?;
    disk.create_directory_for(&path, process_access().private())
        .map_err(io(&path, "create the directory"))?;

    let outcome = run(&path);
    let removal = files::remove_directory(disk, &path);
    outcome.and(removal)
}
