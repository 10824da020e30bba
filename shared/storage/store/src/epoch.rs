//! Loads an [`Epoch`] from its checkpoint, and reads the later log into its index.
//!
//! ```text
//!   log        1 2 3 4 5 6 7 8 9 10 11 12 13        checkpoints at 4 and 9
//!   epochs     └─────┘ └───────┘ └──────── now      each has an index of its own
//! ```
//!
//! A store opens with the epoch after its newest checkpoint. Earlier epochs are read on demand.

use std::num::NonZeroUsize;
use std::sync::Arc;

use lru::LruCache;
use maniac_base::{Kind, Version};
use maniac_chunk::Packs;
use maniac_log::{Cursor, Header, Log, LogReader};
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxBuildHasher;

use crate::error::StoreError;
use crate::index::{FrameLocation, Index};
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::tail_cache::TailCache;

/// A checkpoint, or the start of the log, with an in-memory [`Index`] of the entries after it.
///
/// `cursor` always points just after the last entry of `index`, and is locked before `index` and
/// `tail`. `assembled` is locked after `index`.
pub(crate) struct Epoch {
    pub index: RwLock<Index>,
    /// Keeps the epoch's segments open, even after their files are removed.
    pub log_reader: LogReader,
    pub cursor: Mutex<Cursor>,
    /// The entries after `cursor` that writers have read.
    pub tail: Mutex<TailCache>,
    /// The packs of the checkpoint, if the epoch starts with one.
    pub packs: Option<Packs>,
    /// Caches pages that were assembled from differences, and the plaintext of recently written
    /// encrypted pages. The key is the location of the page's newest frame.
    pub assembled: Mutex<LruCache<FrameLocation, Arc<[u8]>, FxBuildHasher>>,
}

const CACHED_PAGES: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

impl Epoch {
    /// Starts an epoch at the start of the log, without reading any entry.
    pub(crate) fn from_log_start(log: &Arc<Log>) -> Result<Epoch, StoreError> {
        Ok(Epoch::of(
            Index::new(log.start()?, log.created_ms()),
            log.reader()?,
            None,
        ))
    }

    /// Starts an epoch at a checkpoint, without reading any entry.
    pub(crate) fn from_checkpoint(
        log: &Arc<Log>,
        manifest: &Manifest,
    ) -> Result<Epoch, StoreError> {
        let packs = open_packs(log, manifest)?;
        let log_reader = log.reader_at(manifest.segment, manifest.offset)?;
        Ok(Epoch::of(
            Index::from_checkpoint(manifest),
            log_reader,
            Some(packs),
        ))
    }

    fn of(index: Index, (log_reader, cursor): (LogReader, Cursor), packs: Option<Packs>) -> Epoch {
        Epoch {
            index: RwLock::new(index),
            log_reader,
            cursor: Mutex::new(cursor),
            tail: Mutex::default(),
            packs,
            assembled: Mutex::new(LruCache::with_hasher(CACHED_PAGES, FxBuildHasher)),
        }
    }

    /// Starts an epoch at the newest readable checkpoint, or else at the start of the log.
    pub(crate) fn newest(log: &Arc<Log>) -> Result<Epoch, StoreError> {
        let checkpoints = || catalog::versions(log);
        retry_during_pruning(log, || {
            loop {
                let before = checkpoints()?;
                // The filter accepts every checkpoint that is visible.
                if let Some((epoch, _)) = newest_checkpoint(log, log.visible(), &|_| true)? {
                    return Ok(epoch);
                }
                // A checkpoint of a version that was not visible yet may have replaced all others,
                // so start over if the list has changed.
                let whole = Epoch::from_log_start(log)?;
                if checkpoints()? == before {
                    return Ok(whole);
                }
            }
        })
    }

    /// Returns the header of an entry, if it is indexed. The caller must not hold the index's lock.
    pub(crate) fn header(&self, version: Version) -> Result<Option<Header>, StoreError> {
        let index = self.index.read();
        let Some(position) = index.entry(version) else {
            return Ok(None);
        };
        let entry = self
            .log_reader
            .segment(position.segment)
            .entry(position.offset)?;
        Ok(Some(entry.header))
    }

    /// Returns true if the entry commits atomically with the next one.
    pub(crate) fn is_inside_group(&self, version: Version) -> Result<bool, StoreError> {
        // `more` marks all but the last entry of a commit over several branches.
        Ok(self.header(version)?.is_some_and(|header| header.more))
    }

    /// Indexes the entries up to `target`, inclusive. Stops with `MissingCheckpoint` before a bulk
    /// transaction that belongs to a later epoch.
    pub(crate) fn read_to(&self, target: Version) -> Result<(), StoreError> {
        let mut cursor = self.cursor.lock();
        let mut index = self.index.write();
        while index.last() < target {
            let entry = self.log_reader.read(index.last(), &mut cursor)?;
            let Cursor { segment, offset } = *cursor;
            // A bulk transaction can be read only through the checkpoint that holds its pages.
            if let Some(checkpoint) = entry.bulk_checkpoint()
                && (checkpoint != index.start() || self.packs.is_none())
            {
                // A segment's path is `<store>/log/<name>`.
                let path = self
                    .log_reader
                    .segment(segment)
                    .path()
                    .ancestors()
                    .nth(2)
                    .expect("it is in a store")
                    .to_owned();
                return Err(StoreError::MissingCheckpoint {
                    path,
                    version: entry.header.version,
                    checkpoint,
                });
            }
            index.apply(&entry, segment, offset).map_err(|reason| {
                StoreError::corrupt(self.log_reader.segment(segment).path(), offset, reason)
            })?;
            cursor.offset += entry.header.length;
        }
        // These entries are in the index now, so their cached copies are no longer needed.
        self.tail.lock().evict_up_to(target);
        Ok(())
    }
}

/// Opens all packs of a checkpoint, so that they stay readable after their files are removed.
pub(crate) fn open_packs(log: &Log, manifest: &Manifest) -> Result<Packs, StoreError> {
    let packs = manifest.packs(log);
    for number in packs.numbers() {
        packs.pack(number)?;
    }
    Ok(packs)
}

pub(crate) fn pack_directory(log: &Log) -> std::path::PathBuf {
    log.path().join("chunks")
}

/// Returns the epoch of the newest checkpoint up to `max` that `fits`, and the version of the next
/// checkpoint. Unreadable checkpoints are skipped if an older one or the full log can replace them:
/// a copy of a live directory may lack some of their files.
pub(crate) fn newest_checkpoint(
    log: &Arc<Log>,
    max: Version,
    fits: &dyn Fn(&Manifest) -> bool,
) -> Result<Option<(Epoch, Option<Version>)>, StoreError> {
    let checkpoints = catalog::versions(log)?;
    // Filter by version first, because a manifest lists all branches and can be large.
    let (before, after) =
        checkpoints.split_at(checkpoints.partition_point(|version| *version <= max));
    let mut next = after.first().copied();
    let mut first_error = None;
    for version in before.iter().rev().copied() {
        let epoch = match Manifest::read(log, version) {
            Ok(manifest) if !fits(&manifest) => {
                next = Some(version);
                continue;
            }
            Ok(manifest) => Epoch::from_checkpoint(log, &manifest),
            Err(error) => Err(error),
        };
        match epoch {
            Ok(epoch) => return Ok(Some((epoch, next))),
            // A checkpoint of a newer build is not damaged, and skipping it could lose data.
            Err(error) if error.kind() == Kind::NewerFormat => return Err(error),
            Err(error) => {
                tracing::warn!(%version, %error, "skipping an unreadable checkpoint");
                first_error = first_error.or(Some(error));
            }
        }
    }
    // `None` tells the caller to read the log from its start, which needs a complete log.
    match first_error {
        Some(error) if log.start()? > Version(0) => Err(error),
        _ => Ok(None),
    }
}

/// Runs `read`, and retries if it fails while the set of checkpoints or segments changes.
pub(crate) fn retry_during_pruning<T>(
    log: &Log,
    read: impl Fn() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let list_files = || Ok::<_, StoreError>((catalog::versions(log)?, log.list()?));
    loop {
        let before = list_files()?;
        match read() {
            Err(error) if list_files()? == before => return Err(error),
            Err(error) => tracing::debug!(%error, "files changed during a read; retrying"),
            result => return result,
        }
    }
}
