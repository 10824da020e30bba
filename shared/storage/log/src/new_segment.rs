//! Creates segments atomically, by renaming a temporary file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{StoreId, Version};
use maniac_crypto::{Cipher, DataKey, DataKeys, Purpose, fresh_nonce};
use maniac_disk::{Disk, File, discard_temporary};

use crate::cipher::EntryContext;
use crate::error::LogError;
use crate::segment::{Segment, header, log_dir, segment_path, sync_dir};

const TEMPORARY_SUFFIX: &str = ".new";

/// A segment in a temporary file. It can be filled without holding the append lock.
pub(crate) struct NewSegment {
    disk: Arc<dyn Disk>,
    store: PathBuf,
    path: PathBuf,
    file: Box<dyn File>,
    /// The data key, salt and cipher, if the store is encrypted.
    encrypted: Option<(DataKey, [u8; 8], Cipher)>,
    finished: bool,
}

impl NewSegment {
    pub(crate) fn begin(
        disk: &Arc<dyn Disk>,
        store: &Path,
        keys: Option<&dyn DataKeys>,
    ) -> Result<NewSegment, LogError> {
        let dir = log_dir(store);
        let encrypted = keys
            .map(|keys| new_cipher(&**disk, &dir, keys))
            .transpose()?;
        let created = disk.create_temporary(&dir, "segment-", TEMPORARY_SUFFIX);
        let (path, file) = created.map_err(LogError::io(&dir, "create a file in"))?;
        Ok(NewSegment {
            disk: disk.clone(),
            store: store.to_owned(),
            path,
            file,
            encrypted,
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
        self.encrypted.as_ref().map(|(key, ..)| key.number())
    }

    pub(crate) fn cipher(&self) -> Option<&Cipher> {
        self.encrypted.as_ref().map(|(.., cipher)| cipher)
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
        let encrypted = self
            .encrypted
            .as_ref()
            .map(|(key, salt, _)| (key.number(), *salt));
        self.write(&header(id, first, created_ms, encrypted), 0)?;
        let path = segment_path(&self.store, first);
        self.file
            .sync_all()
            .map_err(LogError::io(&self.path, "fsync"))?;
        self.disk
            .rename(&self.path, &path)
            .map_err(LogError::io(&path, "rename into place"))?;
        self.finished = true;
        sync_dir(&*self.disk, &log_dir(&self.store))?;
        let key = self
            .encrypted
            .as_ref()
            .map(|(key, ..)| key as &dyn DataKeys);
        Segment::open(&*self.disk, &self.store, first, true, key)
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

/// Returns the newest data key, a random salt, and the cipher derived from them.
pub(crate) fn new_cipher(
    disk: &dyn Disk,
    dir: &Path,
    keys: &dyn DataKeys,
) -> Result<(DataKey, [u8; 8], Cipher), LogError> {
    let random = disk
        .random()
        .map_err(LogError::io(dir, "generate random bytes"))?;
    let nonce = fresh_nonce(random, disk.monotonic_ns(), &[]);
    let salt = *nonce.first_chunk::<8>().expect("twelve bytes");
    let key = keys.newest();
    let cipher = key.cipher(Purpose::Segment, &salt);
    Ok((key, salt, cipher))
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
