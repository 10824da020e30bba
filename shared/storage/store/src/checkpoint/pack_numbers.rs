//! Allocates the numbers of new packs. The caller must hold the checkpoint lock.
//!
//! A [bulk transaction](crate::commit::bulk::BulkWrite) writes packs without that lock. It takes a
//! [`Reservation`], and keeps its packs in the directory `<first number>.bulk` until it commits.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_chunk::PackAddress;
use maniac_log::{LockFile, Log};

use crate::epoch::pack_directory;
use crate::error::StoreError;
use crate::files::ensure_directory;
use crate::lock::bulk_writer;
use crate::manifests::catalog;

/// The numbers that one bulk transaction reserves.
const RESERVED: u32 = 64;
const BULK_SUFFIX: &str = ".bulk";

/// Removes unfinished and abandoned files, and returns the first unused number after `last`.
pub(crate) fn next_pack(log: &Log, mut last: u32) -> Result<u32, StoreError> {
    let disk = log.disk();
    for dir in [pack_directory(log), catalog::directory(log.path())] {
        for name in catalog::names_in(&**disk, &dir)? {
            let path = dir.join(&name);
            let name = name.to_string_lossy();
            let number = |suffix| {
                name.strip_suffix(suffix)
                    .and_then(|stem| u32::from_str_radix(stem, 16).ok())
            };
            if let Some(first) = number(BULK_SUFFIX) {
                // A bulk transaction holds this lock while it runs, so a free lock means that the
                // directory is abandoned.
                let is_in_use =
                    LockFile::open(&**disk, log.path())?.is_held_elsewhere(bulk_writer(first))?;
                if is_in_use {
                    last = last.max(first.saturating_add(RESERVED));
                } else {
                    remove_directory(log, &path);
                }
            } else if name.ends_with(".new") {
                // This is a temporary file of a checkpoint that was interrupted.
                disk.remove(&path)
                    .map_err(StoreError::io(&path, "remove"))?;
            } else {
                last = last.max(number(".pack").unwrap_or(0));
            }
        }
    }
    check_pack_number(last, &pack_directory(log))?;
    Ok(last + 1)
}

/// Checks that enough pack numbers remain after `first`.
pub(crate) fn check_pack_number(first: u32, directory: &Path) -> Result<(), StoreError> {
    if first >= PackAddress::MAX_PACK - RESERVED {
        return Err(StoreError::corrupt(
            directory,
            0,
            "no numbers are left for packs",
        ));
    }
    Ok(())
}

/// Creates the directories of checkpoints durably, unless they exist.
pub(crate) fn create_directories(log: &Log) -> Result<(), StoreError> {
    ensure_directory(&**log.disk(), &pack_directory(log))?;
    ensure_directory(&**log.disk(), &catalog::directory(log.path()))?;
    log.disk()
        .sync_directory(log.path())
        .map_err(StoreError::io(log.path(), "fsync"))
}

/// Removes the directory of a bulk transaction. A failure is only logged, because the next
/// checkpoint tries again.
fn remove_directory(log: &Log, path: &Path) {
    if let Err(error) = log.disk().remove_directory(path) {
        tracing::debug!(path = %path.display(), %error, "cannot remove the packs of a transaction");
    }
}

/// Pack numbers and a directory, which stay reserved after the checkpoint lock is released.
/// Dropping the reservation removes the directory.
pub(crate) struct Reservation {
    log: Arc<Log>,
    lock: LockFile,
    pub numbers: Range<u32>,
    pub directory: PathBuf,
}

impl Reservation {
    /// Reserves the next unused numbers after `last_pack`, and creates their directory.
    pub(crate) fn new(log: &Arc<Log>, last_pack: u32) -> Result<Reservation, StoreError> {
        create_directories(log)?;
        let first = next_pack(log, last_pack)?;
        let lock = LockFile::open(&**log.disk(), log.path())?;
        // Lock before creating the directory, so that `next_pack` never takes it for abandoned.
        lock.lock(bulk_writer(first))?;
        let directory = pack_directory(log).join(format!("{first:08x}{BULK_SUFFIX}"));
        let reservation = Reservation {
            log: log.clone(),
            lock,
            numbers: first..first + RESERVED,
            directory,
        };
        let directory = &reservation.directory;
        log.disk()
            .create_directory(directory)
            .map_err(StoreError::io(directory, "create the directory"))?;
        Ok(reservation)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        remove_directory(&self.log, &self.directory);
        self.lock.unlock(bulk_writer(self.numbers.start));
    }
}
