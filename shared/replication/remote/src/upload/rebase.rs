//! Rewrites a checkpoint so that it reuses another node's packs in the bucket. See
//! docs/design/buckets.md#a-new-leader.
//!
//! The store's `rebase` directory caches the bucket's newest manifest and the blocks that were read
//! from its packs. It may be removed at any time.
//!
//! The nodes of a cluster have the same versions, but different checkpoint files. After a rebase, a
//! new leader uploads only the pages that differ from the bucket's checkpoint.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use maniac_base::Version;
use maniac_store::Store;

use crate::cache::download::{ObjectFile, download, manifest_path, pack_path, prepare_missing};
use crate::cache::{data_path, disk_to_rebase, table_path};
use crate::client::bucket::{Bucket, ShouldContinue};
use crate::error::{RemoteError, io};
use crate::files;
use crate::format::{StoredCheckpoint, StoredPack};

/// The interval at which the caller checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Rebuilds the checkpoint at `version` in the rebase directory, and returns its pack numbers.
pub(crate) fn rebase(
    bucket: &Arc<Bucket>,
    store: &Arc<Store>,
    version: Version,
    onto: &StoredCheckpoint,
    should_continue: ShouldContinue<'_>,
) -> Result<Vec<u32>, RemoteError> {
    let directory = store.upload_state().rebase_directory();
    let stopped = Arc::new(AtomicBool::new(false));
    prepare(bucket, &directory, onto, should_continue)?;
    let disk = disk_to_rebase(bucket, &stopped);
    // Pack reads cannot call `should_continue`, so another thread works while this one polls.
    thread::scope(|scope| {
        let run = || {
            store
                .rebaser()
                .rebase(version, onto.version, &disk, &|| !stopped.load(Relaxed))
        };
        let thread = thread::Builder::new()
            .name("maniac-rebase".into())
            .spawn_scoped(scope, run);
        let thread = thread.map_err(io(&directory, "start a thread for"))?;
        while !thread.is_finished() {
            if !should_continue() {
                stopped.store(true, Relaxed);
            }
            thread::sleep(POLL_INTERVAL);
        }
        match thread.join() {
            Ok(packs) => Ok(packs?),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// Makes `directory` contain the bucket's checkpoint `onto`, and no other files.
fn prepare(
    bucket: &Bucket,
    directory: &Path,
    onto: &StoredCheckpoint,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let disk = bucket.disk();
    let manifest = ObjectFile::manifest(onto, manifest_path(directory, onto.version));
    // The manifest is written last, so if it is intact, the existing packs belong to it.
    let has_manifest = manifest.is_downloaded(disk);
    let path_of = |pack: &StoredPack| pack_path(directory, pack.number);
    // A pack is either complete, or a sparse file with a table of its downloaded blocks.
    let packs = onto
        .packs
        .iter()
        .map(path_of)
        .flat_map(|path| [data_path(&path), table_path(&path), path]);
    let mut kept: BTreeSet<PathBuf> = packs.collect();
    if has_manifest {
        kept.insert(manifest.path.clone());
    }
    for folder in ["catalog", "chunks"].map(|name| directory.join(name)) {
        files::create_directories(disk, &folder)?;
        for path in files::list(disk, &folder)? {
            if !kept.contains(&path) {
                files::remove(disk, &path)?;
            }
        }
    }

    let packs_to_check: Vec<StoredPack> = onto
        .packs
        .iter()
        .filter(|pack| !has_manifest || disk.stat(&path_of(pack)).is_err())
        .copied()
        .collect();
    // With `false`, only the blocks that are needed to open each pack are downloaded.
    download(
        bucket,
        &[manifest],
        &prepare_missing(bucket, directory, &packs_to_check, should_continue)?,
        false,
        &|_, _| should_continue(),
    )
}
