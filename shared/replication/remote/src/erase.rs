//! Erases the history before a version from a store, its bucket and its caches. See
//! docs/design/checkpoints.md#erasing.
//!
//! The bucket's old objects cannot be edited, so the remaining store is uploaded again as a new
//! generation, and they are deleted.

use std::path::Path;
use std::sync::Arc;

use maniac_base::Version;
use maniac_store::{ErasurePlan, LogPosition, Store, UploadProgress};

use crate::archive::{scratch_beside, scratch_in};
use crate::cache::fetch_rest;
use crate::client::bucket::ShouldContinue;
use crate::error::RemoteError;
use crate::files::{self, host_disk};
use crate::format::is_collectable;
use crate::restore::replica::{lock, replica_path};
use crate::upload::background::{bucket_in_use, with_uploader};
use crate::upload::histories;
use crate::upload::uploader::Uploader;

/// Erases the history before `first`, or with `dry_run` only checks that it can. Also returns the
/// URLs of the diverged histories that remain. Uploads pause meanwhile, and commits continue.
///
/// # Errors
/// `Fenced` unless the store is its bucket's writer, `Store` if the local erasure fails, and
/// `Storage` if the bucket does. The kept versions are then intact, and another call completes it.
pub fn erase(
    store: &Arc<Store>,
    first: Version,
    dry_run: bool,
    should_continue: ShouldContinue<'_>,
) -> Result<(ErasurePlan, Vec<String>), RemoteError> {
    let mut plan = store.eraser(first).plan()?;
    let bucket = match store.upload_state().remote()? {
        Some(remote) => Some(bucket_in_use(&remote)?),
        None => None,
    };
    if !dry_run {
        // Open snapshots of a partly restored store would lose their pages, so download them first.
        fetch_rest(store.path(), &|_, _| should_continue())?;
        plan = match bucket {
            None => store.eraser(first).erase(should_continue)?,
            Some(_) => with_uploader(store, should_continue, |uploader| {
                erase_both(store, uploader, first, should_continue)
            })?,
        };

        // Remove the other local copies of the erased history.
        store.upload_state().clear_rebase_directory();
        remove_cache(&scratch_in(store.path()))?;
        // A user who cannot create the cache directory has no replica.
        // The empty string selects the default cache directory.
        if let Some(bucket) = &bucket
            && let Ok(replica) = replica_path(bucket, "")
        {
            // Try both removals, even if the first one fails.
            let replica_removal = remove_cache(&replica);
            let scratch_removal = remove_cache(&scratch_beside(&replica));
            replica_removal.and(scratch_removal)?;
        }
    }
    let Some(bucket) = bucket else {
        return Ok((plan, Vec::new()));
    };
    Ok((plan, histories::folders(&bucket, should_continue)?))
}

/// Erases the store, uploads it as a new generation, and deletes the bucket's old objects.
fn erase_both(
    store: &Arc<Store>,
    uploader: &mut Uploader,
    first: Version,
    should_continue: ShouldContinue<'_>,
) -> Result<ErasurePlan, RemoteError> {
    let bucket = uploader.bucket().clone();
    let uploads = store.upload_state();
    // If this process is killed, uploads continue after the segment that the erasure splits.
    // The 0 is a minimum size, so the active segment is closed if it has any entry.
    let end = store.log().end_segment(0)?;
    store
        .log()
        .publish_up_to(end.version, store.truncations())?;
    // Version 0 makes `flush` read the bucket's root again instead of trusting its cache.
    uploader.flush(store, Version(0), should_continue)?;
    // Objects that appear later may belong to another writer, so list the old ones now.
    let objects = bucket.list(should_continue)?;

    // The store becomes the only source of the kept versions, so it must prune none of them. This
    // also invalidates the roots that other processes have cached.
    uploads.set_progress(&UploadProgress {
        version: Version(0),
        ..uploads.progress()?
    })?;
    let plan = store.eraser(first).erase(should_continue)?;

    // Upload what is left, and record how far the new generation reaches.
    uploader.start_bucket_generation(store, should_continue)?;
    let state = uploader.read_owned(should_continue)?;
    let LogPosition {
        version,
        segment,
        offset,
    } = state.root.end;
    let time_ms = state.root.time_ms;
    uploads.set_progress(&UploadProgress {
        version,
        segment,
        offset,
        time_ms,
        ..uploads.progress()?
    })?;

    // Delete the old generation, and the diverged histories that have expired.
    let referenced = state.referenced();
    let old = objects
        .iter()
        .filter(|object| is_collectable(&object.name) && !referenced.contains(&object.name));
    for object in old.chain(histories::expired(&objects, plan.time_ms)) {
        bucket.delete(&object.name, should_continue)?;
    }
    if let Some(folder) = bucket.folder() {
        // In a `file://` bucket, the files of killed uploads may hold erased data too.
        folder.remove_unfinished()?;
    }
    Ok(plan)
}

/// Removes a cached store, under the lock that excludes its creation and opening.
fn remove_cache(path: &Path) -> Result<(), RemoteError> {
    let disk = &*host_disk();
    if disk.stat(path).is_err() {
        return Ok(());
    }
    let _lock = lock(disk, path)?;
    files::remove_directory(disk, path)
}
