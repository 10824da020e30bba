//! The [segment](crate::Segment) files of one log.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use maniac_base::{StoreId, Version};
use maniac_crypto::{DataKeys, Nonce, fresh_nonce};
use maniac_disk::Disk;
use parking_lot::Mutex;

use crate::compressed::blocks::BlockCache;
use crate::entry::Header;
use crate::error::LogError;
use crate::key::Keys;
use crate::new_segment::NewSegment;
use crate::open_mode::OpenMode;
use crate::replica_state::ReplicaState;
use crate::segment::{self, Segment, log_dir, segment_path};

/// Lists, opens, creates and removes the segments of a log, with its identity and keys.
pub(crate) struct LogFiles {
    disk: Arc<dyn Disk>,
    /// The store's directory.
    path: PathBuf,
    id: StoreId,
    /// `None` if the store is not encrypted.
    keys: Option<Arc<Keys>>,
    writable: bool,
    /// The segments that readers in this process have open.
    open: Mutex<Vec<Weak<Segment>>>,
    blocks: Arc<BlockCache>,
}

impl LogFiles {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        path: PathBuf,
        id: StoreId,
        keys: Option<Arc<Keys>>,
        writable: bool,
    ) -> LogFiles {
        LogFiles {
            disk,
            path,
            id,
            keys,
            writable,
            open: Mutex::default(),
            blocks: Arc::default(),
        }
    }

    pub(crate) fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn id(&self) -> StoreId {
        self.id
    }

    pub(crate) fn is_writable(&self) -> bool {
        self.writable
    }

    pub(crate) fn keys(&self) -> Option<&Arc<Keys>> {
        self.keys.as_ref()
    }

    pub(crate) fn data_keys(&self) -> Option<&dyn DataKeys> {
        self.keys.as_deref().map(|keys| keys as &dyn DataKeys)
    }

    pub(crate) fn list(&self) -> Result<Vec<Version>, LogError> {
        segment::list(&*self.disk, &self.path)
    }

    pub(crate) fn open_segment(&self, first: Version, mode: OpenMode) -> Result<Segment, LogError> {
        Segment::open(&*self.disk, &self.path, first, mode, self.data_keys())
    }

    /// Returns the segment that starts with `first`. Readers in this process share one handle.
    pub(crate) fn shared_segment(&self, first: Version) -> Result<Arc<Segment>, LogError> {
        let mut open = self.open.lock();
        open.retain(|segment| segment.strong_count() > 0);
        let mut segments = open.iter().filter_map(Weak::upgrade);
        // A handle is not reused if its file has been replaced, as by compression or re-encryption.
        if let Some(segment) =
            segments.find(|segment| segment.first == first && segment.is_in_place(&*self.disk))
        {
            return Ok(segment);
        }

        // Readers share the log's cache of decompressed blocks.
        let file = (self.path(), segment_path(&self.path, first));
        let segment = Arc::new(Segment::open_file(
            &*self.disk,
            file,
            first,
            OpenMode::ReadOnly,
            self.data_keys(),
            self.blocks.clone(),
        )?);
        if segment.store != self.id {
            return Err(LogError::corrupt(
                segment.path(),
                0,
                "the segment belongs to another store",
            ));
        }
        open.push(Arc::downgrade(&segment));
        Ok(segment)
    }

    /// Starts a segment in a temporary file, which gets its name when it is finished.
    pub(crate) fn begin_segment(&self) -> Result<NewSegment, LogError> {
        NewSegment::begin(&self.disk, &self.path, self.data_keys())
    }

    /// Creates an empty segment, durably.
    pub(crate) fn create_segment(
        &self,
        first: Version,
        created_ms: i64,
    ) -> Result<Segment, LogError> {
        self.begin_segment()?.finish(self.id, first, created_ms)
    }

    pub(crate) fn remove_segment(&self, first: Version) -> Result<(), LogError> {
        segment::remove(&*self.disk, &self.path, first)
    }

    pub(crate) fn sync_directory(&self) -> Result<(), LogError> {
        segment::sync_dir(&*self.disk, &log_dir(&self.path))
    }

    /// Reads the file `RAFT`. Returns `None` if the log does not belong to a cluster.
    pub(crate) fn replica_state(&self) -> Result<Option<ReplicaState>, LogError> {
        ReplicaState::read(&*self.disk, &self.path, self.id)
    }

    /// Generates a nonce for an entry, if it is encrypted.
    pub(crate) fn nonce_for(&self, header: &Header) -> Result<Option<Nonce>, LogError> {
        if !header.encrypted {
            return Ok(None);
        }
        let random = self
            .disk
            .random()
            .map_err(LogError::io(&self.path, "generate random bytes"))?;
        // Together with the random number and the time, this fits in one SHA-256 block.
        let content =
            [header.version.0, header.time_ms as u64, header.length].map(u64::to_le_bytes);
        Ok(Some(fresh_nonce(
            random,
            self.disk.monotonic_ns(),
            content.as_flattened(),
        )))
    }
}
