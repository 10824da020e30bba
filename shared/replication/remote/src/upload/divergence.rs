//! Compares a store with a prefix, and uploads a store that cannot continue it as a diverged
//! history.

use std::path::Path;
use std::sync::Arc;

use maniac_base::Version;
use maniac_store::{LogSlice, Store, Task, UploadRecord};

use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::state::{BucketState, intact_root};
use crate::error::{RemoteError, io};
use crate::format::Encoding;
use crate::format::seekable::decompress_object;
use crate::lock::lock_task;
use crate::upload::histories::{self, HistoryKind};
use crate::upload::local_slice::LocalSlice;
use crate::upload::uploader::Uploader;
use crate::upload::writer::WriterId;

/// The number of hexadecimal digits at the end of a folder's name that come from the writer's id.
const WRITER_DIGITS: usize = 8;

/// The relation of a store's commits to those in a prefix. Local changes of settings do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The store can continue the prefix's history, and has no further commit.
    Equal,
    /// The store can continue the prefix's history, which may be empty, and has further commits.
    Ahead,
    /// The prefix has received all commits of the store, and has versions that the store lacks.
    Behind,
    /// Each may have commits that the other lacks.
    Diverged,
    /// The prefix belongs to another store, and this one has commits.
    Unrelated,
}

/// Compares a store with a prefix, and changes neither.
///
/// # Errors
/// `BadUrl`, `BadOptions` or `Storage` if the bucket is unusable, and `Corrupt` if its root is.
pub fn compare(
    store: &Arc<Store>,
    url: &str,
    options: &str,
    should_continue: ShouldContinue<'_>,
) -> Result<Comparison, RemoteError> {
    let bucket = Bucket::open(url, options)?;
    let writer = store.upload_state().writer_id(bucket.url())?;
    let uploader = Uploader::new(bucket, writer);
    let newest = newest_commit(store)?;
    match uploader.read_continuable(store, should_continue) {
        Ok(state) if newest > state.root.end.version => Ok(Comparison::Ahead),
        Ok(_) => Ok(Comparison::Equal),
        // A store without commits has nothing that the prefix could lack.
        Err(RemoteError::AnotherStore { .. } | RemoteError::Diverged { .. })
            if newest == Version(0) =>
        {
            Ok(Comparison::Behind)
        }
        Err(RemoteError::AnotherStore { .. }) => Ok(Comparison::Unrelated),
        Err(RemoteError::Diverged { .. }) => {
            // `Diverged` is also the error for a store that is merely behind the prefix.
            if has_received(uploader.bucket(), store, newest, should_continue)? {
                Ok(Comparison::Behind)
            } else {
                Ok(Comparison::Diverged)
            }
        }
        Err(error) => Err(error),
    }
}

/// Returns true if the directory `store` has written the prefix's root, and is not known to have
/// been rolled back since. The store is not opened, so it may be corrupt.
///
/// # Errors
/// `Storage` if the root cannot be requested.
pub fn is_last_writer(
    bucket: &Bucket,
    store: &Path,
    should_continue: ShouldContinue<'_>,
) -> Result<bool, RemoteError> {
    let Some(UploadRecord { writer, version }) = UploadRecord::read(bucket.disk(), store) else {
        // The directory has no record of any upload.
        return Ok(false);
    };
    Ok(intact_root(bucket, should_continue)?.is_some_and(|root| {
        WriterId(writer).is_standalone(root.writer)
            && version.is_none_or(|version| version >= root.end.version)
    }))
}

/// Like [`is_last_writer`], but also returns true if the directory has been rolled back since.
///
/// # Errors
/// `Storage` if the root cannot be requested.
pub fn is_writer(
    bucket: &Bucket,
    store: &Path,
    should_continue: ShouldContinue<'_>,
) -> Result<bool, RemoteError> {
    let Some(record) = UploadRecord::read(bucket.disk(), store) else {
        return Ok(false);
    };
    let root = intact_root(bucket, should_continue)?;
    Ok(root.is_some_and(|root| WriterId(record.writer).is_standalone(root.writer)))
}

/// Returns the version of the store's newest commit on any branch, or 0 if it has none.
pub(crate) fn newest_commit(store: &Arc<Store>) -> Result<Version, RemoteError> {
    store.refresh()?;
    Ok(store
        .refs()
        .all_branches()?
        .iter()
        .map(|branch| branch.head)
        .max()
        .unwrap_or_default())
}

/// Returns true if the prefix is known to have received the store's `version`.
fn has_received(
    bucket: &Bucket,
    store: &Arc<Store>,
    version: Version,
    should_continue: ShouldContinue<'_>,
) -> Result<bool, RemoteError> {
    let state = BucketState::read(bucket, should_continue)?;
    let Some(state) = state.filter(|state| state.root.end.version >= version) else {
        return Ok(false);
    };

    // A restored store may begin with a checkpoint that follows its newest commit. Its log then
    // lacks that commit, so look for the checkpoint's version instead.
    let source = store.replication_source();
    let uploads = store.upload_state();
    let version = match source.oldest_checkpoint(state.root.end)? {
        Some(oldest) if matches!(source.end_of(version), Ok(None)) => oldest.version.max(version),
        _ => version,
    };
    let Some((end, time_ms)) = source.end_of(version)? else {
        return Ok(false);
    };

    // The bucket's metadata may name the version, with the same commit time.
    let checkpoints = state
        .index
        .checkpoints
        .iter()
        .map(|at| (at.version, at.time_ms));
    let slice_ends = state.log().map(|slice| (slice.last, slice.time_ms));
    if slice_ends
        .chain(checkpoints)
        .any(|at| at == (version, time_ms))
    {
        return Ok(true);
    }

    // Otherwise compare the bytes of the slice that has the version.
    let covers = |slice: &LogSlice| {
        slice.segment == end.segment && slice.start < end.offset && end.offset <= slice.end
    };
    let (slice, bytes) = match (
        state.slices().find(|stored| covers(&stored.slice)),
        &state.root.inline,
    ) {
        (None, Some((inline, bytes))) if covers(inline) => (*inline, Some(bytes.clone())),
        (Some(stored), _) if stored.compressed_bytes.is_none() => {
            let object = bucket.get(&stored.name(), should_continue)?;
            let decode = |bytes: &[u8]| match stored.encoding {
                Encoding::Plain => Some(bytes.to_vec()),
                Encoding::Zstd => decompress_object(bytes, stored.length()),
            };
            (stored.slice, object.and_then(|(bytes, _)| decode(&bytes)))
        }
        // The bucket has compressed or pruned that part of the log, so rely on the store's own
        // record of its uploads.
        _ => {
            let is_destination = uploads
                .remote()?
                .is_some_and(|remote| remote.url == bucket.url());
            return Ok(is_destination && uploads.progress()?.version >= version);
        }
    };
    let segment = store.log().shipping().segment(end.segment)?;
    let mut local_bytes = vec![0; (end.offset - slice.start) as usize];
    // In a diverged log, the slice need not begin at an entry, so open the segment from its start.
    let from_start = LogSlice {
        start: 0,
        end: end.offset,
        ..slice
    };
    LocalSlice::new(store, segment, from_start)?.read(slice.start, &mut local_bytes)?;
    // A segment that begins after the version has no entry that could be compared.
    Ok(end.segment <= version && bytes.is_some_and(|bytes| bytes.starts_with(&local_bytes)))
}

/// Uploads the store to a folder of the prefix, and leaves the prefix's own history alone. A later
/// call continues in the same folder. Returns its URL, and whether it lacked any commit.
///
/// # Errors
/// `BadUrl`, `BadOptions` or `Storage` if the bucket is unusable.
pub fn upload_diverged(
    store: &Arc<Store>,
    url: &str,
    options: &str,
    should_continue: ShouldContinue<'_>,
) -> Result<(String, bool), RemoteError> {
    let bucket = Bucket::open(url, options)?;
    let _lock = lock_task(
        bucket.disk(),
        store.path(),
        Task::Upload,
        "uploading a diverged history",
        should_continue,
    )?;
    let writer = bucket
        .disk()
        .random()
        .map_err(io(store.path(), "find a random number for"))?;
    let newest = newest_commit(store)?;

    // The name begins with a part of the store's id, so that other stores need not be read.
    let folder_id = ((store.id().0 as u64) << 32) | u64::from(writer as u32);
    let name = histories::folder_name(HistoryKind::Diverged, folder_id);
    let store_prefix = &name[..name.len() - WRITER_DIGITS];
    let url_prefix = format!("{}/{store_prefix}", bucket.url());

    // Look for an earlier upload that the store can continue.
    let mut continuable = None;
    let folders = histories::list(&bucket, should_continue)?;
    for folder in folders {
        let Some(suffix) = folder.bucket.url().strip_prefix(&url_prefix) else {
            continue;
        };
        let uploader = Uploader::new(bucket.below(&format!("{store_prefix}{suffix}")), writer);
        match uploader.read_continuable(store, should_continue) {
            Ok(state) if state.root.end.version >= newest => {
                // This folder has all commits already, so only update the store's status.
                histories::record_diverged(&bucket, store.path(), should_continue);
                return Ok((uploader.bucket().url().to_owned(), false));
            }
            Ok(_) => {
                folder.withdraw_acknowledgement(should_continue)?;
                continuable = Some(uploader);
            }
            // The store cannot continue this folder, so leave it alone.
            Err(
                RemoteError::Diverged { .. }
                | RemoteError::AnotherStore { .. }
                | RemoteError::Corrupt { .. },
            ) => (),
            Err(error) => return Err(error),
        }
    }

    let mut uploader = continuable.unwrap_or_else(|| Uploader::new(bucket.below(&name), writer));
    uploader.claim(store, writer, should_continue)?;
    // The folder has no shared record of progress, so pass version 0.
    uploader.flush(store, Version(0), should_continue)?;
    histories::record_diverged(&bucket, store.path(), should_continue);
    Ok((uploader.bucket().url().to_owned(), true))
}
