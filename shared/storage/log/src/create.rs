//! Creates logs, and examines a directory without opening its log.

use std::path::Path;
use std::sync::Arc;

use maniac_base::{StoreId, Version};
use maniac_crypto::{DataKey, DataKeys, GivenKey, OpenEnvelope};
use maniac_disk::{Disk, Open};

use crate::error::LogError;
use crate::head::is_of_this_boot;
use crate::key;
use crate::lock::{LockFile, LockName};
use crate::new_segment::NewSegment;
use crate::recover::sync_directories;
use crate::replica_state::joining_path;
use crate::segment;

/// Returns true if the store directory `path` contains a log.
pub fn log_exists(disk: &dyn Disk, path: &Path) -> bool {
    segment::list(disk, path).is_ok_and(|segments| !segments.is_empty())
}

/// Returns true if `HEAD` is missing, copied or from an earlier boot. Opening the log then rebuilds
/// it, and may truncate a *torn tail*: an incomplete write that a crash has left at the end of the
/// log.
pub fn needs_recovery(disk: &dyn Disk, path: &Path) -> bool {
    !is_of_this_boot(disk, path)
}

/// Creates an empty log in a directory, unless it has one. Processes may call this concurrently.
///
/// # Errors
/// `KeyMissing` if the directory has a `KEY` file and no key is given; `Io` if writing fails.
pub fn create_log(
    disk: &Arc<dyn Disk>,
    path: &Path,
    key: Option<&GivenKey>,
) -> Result<(), LogError> {
    create_after(disk, path, key, || Ok(()))
}

/// Like [`create_log`], but a new log is a replica that waits for its cluster. Unlike a log that is
/// marked later by `begin_join`, it never accepts a standalone commit.
///
/// # Errors
/// Fails like [`create_log`].
pub fn create_joining_log(
    disk: &Arc<dyn Disk>,
    path: &Path,
    key: Option<&GivenKey>,
) -> Result<(), LogError> {
    create_after(disk, path, key, || {
        // The file `JOINING` must be durable before the log exists.
        let marker = joining_path(path);
        disk.open(&marker, Open::Create)
            .and_then(|file| file.sync_all())
            .map_err(LogError::io(&marker, "create"))?;
        segment::sync_dir(&**disk, path)
    })
}

/// Runs `prepare` only if the log is new, while no other process can create it.
fn create_after(
    disk: &Arc<dyn Disk>,
    path: &Path,
    key: Option<&GivenKey>,
    prepare: impl FnOnce() -> Result<(), LogError>,
) -> Result<(), LogError> {
    if key.is_none() {
        // Fail if an interrupted attempt has begun to create an encrypted store here.
        key::open(&**disk, path, None)?;
    }
    let data_key = |id| {
        prepare()?;
        match key {
            Some(key) => Ok(Some(key::create(&**disk, path, id, &key.key)?)),
            None => Ok(None),
        }
    };
    // Without an id, the new store gets a random one.
    create_with(disk, path, &lock_recovery(&**disk, path)?, None, data_key)
}

/// Creates an empty log with another store's id. `keys` is that store's `KEY` file, both encoded
/// and decrypted.
///
/// # Errors
/// `Io` if the operating system reports an error.
pub fn create_log_copy(
    disk: &Arc<dyn Disk>,
    path: &Path,
    id: StoreId,
    keys: Option<(&[u8], OpenEnvelope)>,
) -> Result<(), LogError> {
    create_with(disk, path, &lock_recovery(&**disk, path)?, Some(id), |_| {
        put_keys(&**disk, path, keys)
    })
}

/// Creates the first segment, unless there is one. `data_key` runs only then. `_recovery` proves
/// that the caller holds the lock of [`lock_recovery`].
pub(crate) fn create_with(
    disk: &Arc<dyn Disk>,
    path: &Path,
    _recovery: &LockFile,
    id: Option<StoreId>,
    data_key: impl FnOnce(StoreId) -> Result<Option<DataKey>, LogError>,
) -> Result<(), LogError> {
    let dir = segment::log_dir(path);
    if let Err(error) = disk.create_directory(&dir)
        && error.kind() != std::io::ErrorKind::AlreadyExists
    {
        return Err(LogError::io(&dir, "create the directory")(error));
    }
    if segment::list(&**disk, path)?.is_empty() {
        let id = match id {
            Some(id) => id,
            None => StoreId(
                disk.random()
                    .map_err(LogError::io(path, "generate random bytes"))?,
            ),
        };
        let keys = data_key(id)?;
        let keys = keys.as_ref().map(|key| key as &dyn DataKeys);
        let created_ms = disk.now_ms();
        NewSegment::begin(disk, path, keys)?.finish(id, Version(1), created_ms)?;
        sync_directories(&**disk, path)?;
    }
    Ok(())
}

/// Takes the lock for creating or recovering a log. Dropping the result releases it.
pub(crate) fn lock_recovery(disk: &dyn Disk, path: &Path) -> Result<LockFile, LogError> {
    let lock = LockFile::open(disk, path)?;
    lock.lock(LockName::Recover)?;
    Ok(lock)
}

/// Writes another store's `KEY` file, and returns its newest data key.
pub(crate) fn put_keys(
    disk: &dyn Disk,
    path: &Path,
    keys: Option<(&[u8], OpenEnvelope)>,
) -> Result<Option<DataKey>, LogError> {
    let Some((file, envelope)) = keys else {
        return Ok(None);
    };
    key::put(disk, path, file)?;
    Ok(Some(envelope.newest().clone()))
}
