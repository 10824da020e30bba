//! Completes the download of a partial store.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use maniac_disk::Disk;
use maniac_store::{ORIGIN, Task};

use super::origin::{self, OriginFile};
use super::pack::{PartialPack, partial_in};
use crate::client::bucket::Bucket;
use crate::client::fetch::{Part, fetch};
use crate::error::{RemoteError, io};
use crate::files::{self, host_disk};
use crate::lock::lock_task;

/// The maximum number of blocks in one request.
const REQUEST_BLOCKS: u64 = 128;
/// Packs are verified and synced after this many bytes, while they are still in the page cache.
const BATCH_BYTES: u64 = 256 << 20;

const FETCHING: &str = "fetching the rest of the store";
/// Receives the bytes downloaded so far and the total. Returning false cancels the download.
pub type Progress<'a> = &'a dyn Fn(u64, u64) -> bool;

/// Returns the requests for those of a pack's `blocks` that are missing.
pub(crate) fn missing_parts(
    pack: &Arc<PartialPack>,
    blocks: Range<u64>,
) -> Result<Vec<Part>, RemoteError> {
    let missing = pack.missing(blocks).map_err(io(pack.path(), "read"))?;
    Ok(pack.parts(&missing, REQUEST_BLOCKS))
}

/// Requests that are sent together, and the packs that are complete afterwards.
#[derive(Default)]
struct DownloadBatch {
    parts: Vec<Part>,
    packs: Vec<Arc<PartialPack>>,
}

impl DownloadBatch {
    fn bytes(&self) -> u64 {
        self.parts
            .iter()
            .map(|part| part.range.end - part.range.start)
            .sum()
    }
}

/// Downloads `parts` and all missing blocks of `packs`, and finishes the packs. Returns the number
/// of bytes downloaded.
pub(crate) fn complete(
    bucket: &Bucket,
    what: &'static str,
    parts: Vec<Part>,
    packs: &[Arc<PartialPack>],
    progress: Progress<'_>,
) -> Result<u64, RemoteError> {
    let mut batches = Vec::new();
    let mut batch = DownloadBatch {
        parts,
        packs: Vec::new(),
    };
    for pack in packs {
        if batch.bytes() >= BATCH_BYTES {
            batches.push(std::mem::take(&mut batch));
        }
        batch.parts.extend(missing_parts(pack, 0..pack.blocks())?);
        batch.packs.push(pack.clone());
    }
    batches.push(batch);

    let arrived = Arc::new(AtomicU64::new(0));
    let total = batches.iter().map(DownloadBatch::bytes).sum();
    let should_continue = || progress(arrived.load(Relaxed), total);
    for DownloadBatch { parts, packs } in batches {
        fetch(bucket, what, parts, &arrived, &should_continue)?;
        for pack in packs {
            let is_intact = pack
                .finish(bucket.disk())
                .map_err(io(pack.path(), "complete"))?;
            if !is_intact {
                return Err(bucket.corrupt(&pack.object(), "it does not match its checksum"));
            }
        }
    }
    // Report the completion. It is too late to cancel, so the answer is ignored.
    progress(total, total);
    Ok(total)
}

fn partial_packs(disk: &dyn Disk, store: &Path) -> Result<Vec<PathBuf>, RemoteError> {
    let dir = store.join("chunks");
    partial_in(disk, &dir).map_err(io(&dir, "list"))
}

/// Downloads all missing pages of a store, which then no longer depends on its bucket. Returns the
/// number of bytes downloaded.
///
/// # Errors
/// `Storage`, `Corrupt` or `Interrupted` if the download fails. Intact blocks are kept for a retry,
/// except those of a corrupt pack.
pub fn fetch_rest(store: &Path, progress: Progress<'_>) -> Result<u64, RemoteError> {
    let disk = host_disk();
    // While it waits for the lock, `progress` is asked only whether to continue.
    let _lock = lock_task(&*disk, store, Task::Fetch, FETCHING, &|| progress(0, 0))?;
    fetch_missing(&disk, store, progress)
}

/// Like [`fetch_rest`], for a caller that holds the `Task::Fetch` lock.
pub(crate) fn fetch_missing(
    disk: &Arc<dyn Disk>,
    store: &Path,
    progress: Progress<'_>,
) -> Result<u64, RemoteError> {
    let Some(OriginFile { bucket, .. }) = origin::read(disk, store)? else {
        // Without `ORIGIN`, the store is already complete.
        return Ok(0);
    };
    let disk = &**disk;
    let mut packs = Vec::new();
    for path in partial_packs(disk, store)? {
        match PartialPack::open(disk, &path) {
            // Another process has completed or removed it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => (),
            pack => packs.push(Arc::new(pack.map_err(io(&path, "open"))?)),
        }
    }
    let total = complete(&bucket, FETCHING, Vec::new(), &packs, progress)?;

    // Without `ORIGIN` no page can be fetched, so make the packs durable before removing it.
    if partial_packs(disk, store)?.is_empty() {
        let dir = store.join("chunks");
        let path = store.join(ORIGIN);
        files::sync_directory(disk, &dir)?;
        files::remove(disk, &path)?;
        tracing::info!(store = %store.display(), bytes = total, "store is fully downloaded");
    }
    Ok(total)
}
