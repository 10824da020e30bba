//! Segments that are being made: they get their names when they are whole.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{StoreId, Version};
use maniac_disk::{Disk, File};
use maniac_seal::{DataKey, DataKeys, Purpose, Seal, fresh_nonce};

use crate::error::LogError;
use crate::seal::SealedPlace;
use crate::segment::{Segment, header, log_dir, segment_path, sync_dir};

/// Ends the name of a segment under construction.
const UNNAMED: &str = ".new";

impl Segment {
    /// Makes a new segment, on disk under its final name before this returns.
    pub fn create(
        disk: &Arc<dyn Disk>,
        store: &Path,
        id: StoreId,
        first: Version,
        created_ms: i64,
        keys: Option<&dyn DataKeys>,
    ) -> Result<Segment, LogError> {
        NewSegment::begin(disk, store, keys)?.finish(id, first, created_ms)
    }
}

/// A segment that has no name yet, and can be filled while others append to the log.
pub struct NewSegment {
    disk: Arc<dyn Disk>,
    store: PathBuf,
    path: PathBuf,
    file: Box<dyn File>,
    /// Of an encrypted store: the newest data key, this segment's salt and seal.
    sealed: Option<(DataKey, [u8; 8], Seal)>,
    /// It has its name.
    finished: bool,
}

impl NewSegment {
    pub fn begin(disk: &Arc<dyn Disk>, store: &Path, keys: Option<&dyn DataKeys>) -> Result<NewSegment, LogError> {
        let dir = log_dir(store);
        let sealed = keys.map(|keys| fresh_seal(&**disk, &dir, keys)).transpose()?;
        let created = disk.create_temporary(&dir, "segment-", UNNAMED);
        let (path, file) = created.map_err(LogError::io(&dir, "create a file in"))?;
        Ok(NewSegment { disk: disk.clone(), store: store.to_owned(), path, file, sealed, finished: false })
    }

    pub fn write(&self, bytes: &[u8], offset: u64) -> Result<(), LogError> {
        self.file.write_all_at(bytes, offset).map_err(LogError::io(&self.path, "write"))
    }

    pub fn sync(&self) -> Result<(), LogError> {
        self.file.sync_data().map_err(LogError::io(&self.path, "fsync"))
    }

    /// The number of its data key, if the store is encrypted.
    pub(crate) fn key(&self) -> Option<u32> {
        self.sealed.as_ref().map(|(key, ..)| key.number())
    }

    pub(crate) fn seal(&self) -> Option<&Seal> {
        self.sealed.as_ref().map(|(.., seal)| seal)
    }

    /// Where an entry of an encrypted store will stand, when the segment is finished so.
    pub(crate) fn place_at(&self, first: Version, created_ms: i64, offset: u64) -> Option<SealedPlace<'_>> {
        self.seal().map(|seal| SealedPlace { seal, first, created_ms, offset })
    }

    /// Gives it a header and its name; it is on disk before this returns.
    pub fn finish(mut self, id: StoreId, first: Version, created_ms: i64) -> Result<Segment, LogError> {
        let sealed = self.sealed.as_ref().map(|(key, salt, _)| (key.number(), *salt));
        self.write(&header(id, first, created_ms, sealed), 0)?;
        let path = segment_path(&self.store, first);
        self.file.sync_all().map_err(LogError::io(&self.path, "fsync"))?;
        self.disk.rename(&self.path, &path).map_err(LogError::io(&path, "put in place"))?;
        self.finished = true;
        sync_dir(&*self.disk, &log_dir(&self.store))?;
        let key = self.sealed.as_ref().map(|(key, ..)| key as &dyn DataKeys);
        Segment::open(&*self.disk, &self.store, first, true, key)
    }
}

impl Drop for NewSegment {
    fn drop(&mut self) {
        if !self.finished {
            // What stays is removed when the store is next opened alone.
            let _ = self.disk.remove(&self.path);
        }
    }
}

/// For a new segment in a directory: the newest data key, a salt, and the seal that they make.
pub(crate) fn fresh_seal(
    disk: &dyn Disk,
    dir: &Path,
    keys: &dyn DataKeys,
) -> Result<(DataKey, [u8; 8], Seal), LogError> {
    let random = disk.random().map_err(LogError::io(dir, "find a random number for a file in"))?;
    let nonce = fresh_nonce(random, disk.monotonic_ns(), &[]);
    let (salt, key) = (*nonce.first_chunk::<8>().expect("twelve bytes"), keys.newest());
    let seal = key.seal(Purpose::Segment, &salt);
    Ok((key, salt, seal))
}

/// Removes what writers that died left unfinished. Nobody else may have the store open.
pub fn remove_unnamed(disk: &dyn Disk, store: &Path) -> Result<(), LogError> {
    let dir = log_dir(store);
    for name in disk.list(&dir).map_err(LogError::io(&dir, "list"))? {
        if name.to_str().is_some_and(|name| name.ends_with(UNNAMED)) {
            let path = dir.join(name);
            disk.remove(&path).map_err(LogError::io(&path, "remove"))?;
        }
    }
    Ok(())
}
