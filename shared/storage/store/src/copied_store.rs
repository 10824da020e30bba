//! Prepares the first opening of a store that `cp` or `tar` has copied, and reports what it lacks.

use std::collections::BTreeSet;
use std::path::Path;

use maniac_base::Version;
use maniac_chunk::pack_path;
use maniac_log::{LockFile, LockName, Log, TAIL_SUFFIX, kept_tails, needs_recovery};

use crate::epoch::pack_directory;
use crate::error::StoreError;
use crate::files::remove_file;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;

/// Examines a log that was opened for reading before its recovery. Returns a warning if it is a
/// copy that lacks commits of its original.
///
/// A checkpoint of a later version than the log's last would describe another history once the copy
/// has reached that version, so it is set aside.
pub(crate) fn prepare(log: &Log) -> Result<Option<String>, StoreError> {
    let disk = &**log.disk();
    // A node gets the missing entries from its cluster.
    if log.is_replica() {
        return Ok(None);
    }
    // The lock keeps another process from recovering the store meanwhile. A read-only store has none.
    let lock = LockFile::open(disk, log.path()).ok();
    if let Some(lock) = &lock {
        lock.lock(LockName::Recover)?;
    }
    if !needs_recovery(disk, log.path()) {
        return Ok(None);
    }
    let Some(copied) = log.copied_end()? else {
        return Ok(None);
    };

    let last = log.visible();
    let mut later = catalog::list_originals(disk, log.path())?;
    later.extend(catalog::list_copies(disk, log.path())?);
    later.retain(|version| *version > last);
    if let Some(version) = later.first()
        && copied.is_damaged
    {
        let end = log.head().end();
        let path = maniac_log::segment_path(log.path(), end.segment);
        let reason = format!("the entry here is broken, but precedes the checkpoint {version}");
        return Err(StoreError::corrupt(&path, end.position, reason));
    }
    if lock.is_some() && !later.is_empty() {
        set_aside_packs(log, &later)?;
        for version in &later {
            let kept = format!("log/{:016x}.manifest{TAIL_SUFFIX}", version.0);
            let kept = log.path().join(kept);
            set_aside(log, &catalog::path_of_copy(log.path(), *version), &kept)?;
            set_aside(log, &catalog::path_of(log.path(), *version), &kept)?;
        }
    }

    let reached = later.into_iter().fold(copied.durable, Ord::max);
    if reached <= last {
        return Ok(None);
    }
    Ok(Some(format!(
        "{} is a copy whose log ends at version {last}, but its original had reached version {reached}",
        log.path().display()
    )))
}

/// Moves the packs that only the `later` checkpoints use, or garbage collection would delete them.
fn set_aside_packs(log: &Log, later: &[Version]) -> Result<(), StoreError> {
    let mut packs = BTreeSet::new();
    for version in later {
        if let Ok(manifest) = Manifest::read(log, *version) {
            packs.extend(manifest.packs);
        }
    }
    for version in catalog::versions(log)? {
        if later.contains(&version) {
            continue;
        }
        // An unreadable manifest may use any pack, so all of them stay.
        let Ok(manifest) = Manifest::read(log, version) else {
            return Ok(());
        };
        packs.retain(|number| !manifest.packs.contains(number));
    }
    for number in packs {
        let kept = log
            .path()
            .join(format!("log/{number:08x}.pack{TAIL_SUFFIX}"));
        set_aside(log, &pack_path(&pack_directory(log), number), &kept)?;
    }
    Ok(())
}

/// Moves a file durably, if it exists.
fn set_aside(log: &Log, from: &Path, to: &Path) -> Result<(), StoreError> {
    let disk = log.disk();
    if disk.stat(from).is_err() {
        return Ok(());
    }
    disk.rename(from, to)
        .map_err(StoreError::io(from, "rename"))?;
    for directory in [to, from].into_iter().filter_map(Path::parent) {
        disk.sync_directory(directory)
            .map_err(StoreError::io(directory, "fsync"))?;
    }
    Ok(())
}

/// Returns the warning of the status, for as long as the store keeps what was cut from it.
pub(crate) fn warning(log: &Log) -> Result<Option<String>, StoreError> {
    let tails = kept_tails(&**log.disk(), log.path())?;
    Ok((!tails.is_empty()).then(|| {
        format!(
            "this is a copied or recovered store whose log ended early, so it may lack commits. The files \
             {}/*{TAIL_SUFFIX} have the rest; deleting them ends this warning",
            log.path().join("log").display()
        )
    }))
}

/// Removes what was cut from the store, which may have rows that an erasure must remove.
pub(crate) fn remove_tails(log: &Log) -> Result<(), StoreError> {
    for tail in kept_tails(&**log.disk(), log.path())? {
        remove_file(&**log.disk(), &tail)?;
    }
    Ok(())
}
