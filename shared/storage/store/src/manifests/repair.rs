//! Repairs manifests from their second copies, and the copies from the manifests.
//!
//! A manifest describes a checkpoint. The originals are in `catalog/`, and the copies in `chunks/`,
//! beside the packs that hold the pages.

use maniac_log::{Log, segment_path};

use crate::error::StoreError;
use crate::files::ensure_directory;
use crate::manifests::catalog;
use crate::manifests::manifest::ManifestFiles;

/// Restores missing manifests whose packs and log segment still exist, and returns their number.
/// The caller must hold the checkpoint lock.
pub(crate) fn restore_catalog(log: &Log) -> Result<usize, StoreError> {
    let disk = &**log.disk();
    let path = log.path();
    let originals = catalog::list_originals(disk, path)?;
    let mut lost = catalog::list_copies(disk, path)?;
    // Skip the copies of versions that this log has not reached.
    lost.retain(|version| !originals.contains(version) && *version <= log.visible());
    if lost.is_empty() {
        return Ok(0);
    }
    let dir = catalog::directory(path);
    let mut restored = 0;
    ensure_directory(disk, &dir)?;
    for version in lost {
        let copy = ManifestFiles::of(log).read_copy(version);
        // An unreadable copy cannot restore anything.
        let Some(copy) = StoreError::readable(copy)? else {
            continue;
        };
        let is_intact = disk.stat(&segment_path(path, copy.segment)).is_ok()
            && copy.packs.iter().all(|pack| {
                disk.stat(&maniac_chunk::pack_path(&path.join("chunks"), *pack))
                    .is_ok()
            });
        if is_intact {
            catalog::restore(disk, path, version)?;
            tracing::info!(store = %path.display(), %version, "restored a manifest from its copy");
            restored += 1;
        }
    }
    disk.sync_directory(&dir)
        .map_err(StoreError::io(&dir, "fsync"))?;
    Ok(restored)
}

/// Replaces each unreadable manifest or copy with its counterpart, and returns their number.
pub(crate) fn repair_manifests(log: &Log) -> Result<usize, StoreError> {
    let disk = &**log.disk();
    let path = log.path();
    let files = ManifestFiles::of(log);
    let copies = catalog::list_copies(disk, path)?;
    let mut repaired = 0;
    for version in catalog::list(disk, path)? {
        let original = StoreError::readable(files.read_original(version))?;
        let copy = StoreError::readable(files.read_copy(version))?;
        // `None` is an unreadable or missing file. A missing copy is left to the next pruning.
        match (original, copy) {
            (None, Some(_)) => catalog::restore(disk, path, version)?,
            (Some(_), None) if copies.contains(&version) => catalog::copy(disk, path, version)?,
            _ => continue,
        }
        tracing::info!(store = %path.display(), %version, "repaired a manifest");
        repaired += 1;
    }
    Ok(repaired)
}
