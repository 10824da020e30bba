//! Creates [segments](crate::Segment) atomically, by renaming a temporary file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{StoreId, Version};
use maniac_crypto::{Cipher, DataKeys};
use maniac_disk::{Disk, File, discard_temporary};

use crate::cipher::EntryContext;
use crate::error::LogError;
use crate::open_mode::OpenMode;
use crate::segment::{Segment, header, log_dir, segment_path, sync_dir};
use crate::segment_key::SegmentKey;

const TEMPORARY_SUFFIX: &str = ".new";

/// A segment in a temporary file. It can be filled without holding the append lock.
pub(crate) struct NewSegment {
    disk: Arc<dyn Disk>,
    store: PathBuf,
    path: PathBuf,
    file: Box<dyn File>,
    /// `None` if the store is not encrypted.
    key: Option<SegmentKey>,
    finished: bool,
}

impl NewSegment {
    pub(crate) fn begin(
        disk: &Arc<dyn Disk>,
        store: &Path,
        keys: Option<&dyn DataKeys>,
    ) -> Result<NewSegment, LogError> {
        let dir = log_dir(store);
        let key = match keys {
            Some(keys) => Some(SegmentKey::new(&**disk, &dir, keys)?),
            None => None,
        };
        let created = disk.create_temporary(&dir, "segment-", TEMPORARY_SUFFIX);
        let (path, file) = created.map_err(LogError::io(&dir, "create a file in"))?;
        Ok(NewSegment {
            disk: disk.clone(),
            store: store.to_owned(),
            path,
            file,
            key,
            finished: false,
        })
    }

    pub(crate) fn write(&self, bytes: &[u8], offset: u64) -> Result<(), LogError> {
        self.file
            .write_bulk_at(bytes, offset)
            .map_err(LogError::io(&self.path, "write"))
    }

    pub(crate) fn sync(&self) -> Result<(), LogError> {
        self.file
            .sync_data()
            .map_err(LogError::io(&self.path, "fsync"))
    }

    /// Returns the number of the data key, if the store is encrypted.
    pub(crate) fn key(&self) -> Option<u32> {
        self.key.as_ref().map(|key| key.data_key.number())
    }

    pub(crate) fn cipher(&self) -> Option<&Cipher> {
        self.key.as_ref().map(|key| &key.cipher)
    }

    /// Returns the encryption context of an entry. `finish` must get the same `first` and
    /// `created_ms`.
    pub(crate) fn context_at(
        &self,
        first: Version,
        created_ms: i64,
        offset: u64,
    ) -> Option<EntryContext<'_>> {
        self.cipher().map(|cipher| EntryContext {
            cipher,
            first,
            created_ms,
            offset,
        })
    }

    /// Writes the header, and makes the segment durable under its final name.
    pub(crate) fn finish(
        mut self,
        id: StoreId,
        first: Version,
        created_ms: i64,
    ) -> Result<Segment, LogError> {
        self.write(&header(id, first, created_ms, self.key.as_ref()), 0)?;
        let path = segment_path(&self.store, first);
        self.file
            .sync_all()
            .map_err(LogError::io(&self.path, "fsync"))?;
        self.disk
            .rename(&self.path, &path)
            .map_err(LogError::io(&path, "rename into place"))?;
        self.finished = true;
        // The rename is durable only once the directory is synced.
        sync_dir(&*self.disk, &log_dir(&self.store))?;
        let key = self.key.as_ref().map(|key| &key.data_key as &dyn DataKeys);
        Segment::open(&*self.disk, &self.store, first, OpenMode::ReadWrite, key)
    }
}

impl Drop for NewSegment {
    fn drop(&mut self) {
        if !self.finished {
            // If this fails, the next recovery removes the file.
            discard_temporary(&*self.disk, &self.path);
        }
    }
}

/// Removes the temporary files of crashed writers. No other process may have the store open.
pub(crate) fn remove_temporary(disk: &dyn Disk, store: &Path) -> Result<(), LogError> {
    let dir = log_dir(store);
    for name in disk.list(&dir).map_err(LogError::io(&dir, "list"))? {
        if name
            .to_str()
            .is_some_and(|name| name.ends_with(TEMPORARY_SUFFIX))
        {
            let path = dir.join(name);
            disk.remove(&path).map_err(LogError::io(&path, "remove"))?;
        }
    }
    Ok(())
}
