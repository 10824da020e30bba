//! A checkpoint that builds on another node's packs in the bucket. See docs/design/063.
//!
//! It is made in the store's directory `rebase`, which has the bucket's newest manifest and what was read of its packs. That
//! is a cache, which may be removed at any time.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use maniac_base::Version;
use maniac_store::Store;

use crate::bring::{Whole, begin_missing, bring, manifest_path, pack_path};
use crate::bucket::{Bucket, GoOn};
use crate::error::{RemoteError, io};
use crate::partial::{data_path, disk_to_rebase, table_path};
use crate::root::{StoredCheckpoint, StoredPack};

/// How often whoever waits for it looks whether to go on.
const LOOK: Duration = Duration::from_millis(5);

/// Makes the store's checkpoint at a version once more in that directory, and gives the numbers of its packs.
pub fn rebase(
    bucket: &Arc<Bucket>,
    store: &Arc<Store>,
    version: Version,
    onto: &StoredCheckpoint,
    go_on: GoOn<'_>,
) -> Result<Vec<u32>, RemoteError> {
    let (directory, stopped) = (store.rebase_directory(), Arc::new(AtomicBool::new(false)));
    prepare(bucket, &directory, onto, go_on)?;
    let disk = disk_to_rebase(bucket, &stopped);
    // On a thread of its own, since nothing that reads a pack asks whether to go on.
    thread::scope(|scope| {
        let run = || store.rebase_checkpoint(version, onto.version, &disk, &|| !stopped.load(Relaxed));
        let thread = thread::Builder::new().name("maniac-rebase".into()).spawn_scoped(scope, run);
        let thread = thread.map_err(io(&directory, "start a thread for"))?;
        while !thread.is_finished() {
            stopped.fetch_or(!go_on(), Relaxed);
            thread::sleep(LOOK);
        }
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
    })
}

/// Has the directory hold a checkpoint of the bucket, and nothing else.
fn prepare(bucket: &Bucket, directory: &Path, onto: &StoredCheckpoint, go_on: GoOn<'_>) -> Result<(), RemoteError> {
    let manifest = Whole::manifest(onto, manifest_path(directory, onto.version));
    // A manifest is written last, so that the packs beside it are its own.
    let is_known = manifest.is_here();
    let path_of = |pack: &StoredPack| pack_path(directory, pack.number);
    let packs = onto.packs.iter().map(path_of).flat_map(|path| [data_path(&path), table_path(&path), path]);
    let kept: BTreeSet<PathBuf> = packs.chain(is_known.then(|| manifest.path.clone())).collect();
    for folder in ["catalog", "chunks"].map(|name| directory.join(name)) {
        fs::create_dir_all(&folder).map_err(io(&folder, "create the directory"))?;
        for file in fs::read_dir(&folder).map_err(io(&folder, "list"))? {
            let path = file.map_err(io(&folder, "list"))?.path();
            if !kept.contains(&path) {
                fs::remove_file(&path).map_err(io(&path, "remove"))?;
            }
        }
    }
    let unsure: Vec<StoredPack> =
        onto.packs.iter().filter(|pack| !is_known || !path_of(pack).exists()).copied().collect();
    bring(bucket, &[manifest], &begin_missing(directory, &unsure)?, false, &|_, _| go_on())
}
