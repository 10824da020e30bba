//! The sending side of replication. Durable entries and checkpoints can be read while other
//! processes write.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_chunk::pack_path;
use maniac_log::{HEADER, Log, LogError, TARGET_BYTES};

use crate::epoch::pack_directory;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::manifests::catalog;
use crate::manifests::manifest::{Manifest, ManifestFiles};
use crate::replication::install::CheckpointImage;
use crate::store::Store;

/// How long a cluster may take to commit what its leader has written.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The position just after an entry of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPosition {
    /// The version of the entry.
    pub version: Version,
    /// The first version of the segment.
    pub segment: Version,
    /// The byte offset in the segment.
    pub offset: u64,
}

/// A run of whole entries in one segment's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSlice {
    /// The first version of the segment.
    pub segment: Version,
    /// The byte offset of the start. A slice that starts at 0 includes the segment header.
    pub start: u64,
    /// The byte offset of the end, exclusive.
    pub end: u64,
    /// The newest version in the slice, or the version before the segment if it has no entry.
    pub last: Version,
    /// The commit time of `last`, in milliseconds since the Unix epoch.
    pub time_ms: i64,
}

/// A checkpoint's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointFiles {
    /// The newest version in the checkpoint.
    pub version: Version,
    /// Its commit time, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The first version of the segment in which the log continues.
    pub segment: Version,
    /// The byte offset at which it continues.
    pub offset: u64,
    /// The numbers of the checkpoint's packs.
    pub packs: Vec<u32>,
    /// True if a later entry may have its pages only in this checkpoint.
    pub has_bulk_tree: bool,
}

/// Reads the parts of a store that can be sent to a replica: durable entries and checkpoints.
pub struct ReplicationSource<'a> {
    store: &'a Store,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> ReplicationSource<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        ReplicationSource {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Syncs the visible log and returns its slices after `from`, or from its start. `max` is an
    /// inclusive limit, and must be the version of a checkpoint.
    ///
    /// # Errors
    /// `Log` with `Purged` if the log no longer reaches back to `from`.
    pub fn log_slices(
        &self,
        from: Option<LogPosition>,
        max: Option<Version>,
    ) -> Result<Vec<LogSlice>, StoreError> {
        // Do not end inside a commit over several branches, which a replica must get whole.
        let to = self
            .epochs
            .last_complete_version()?
            .min(max.unwrap_or(Version(u64::MAX)));
        self.log.durable_to(to, self.log.truncations())?;
        let from = self.local_position(from)?;
        let (log_reader, mut cursor) = self.log.reader_at(from.segment, from.offset.max(HEADER))?;
        let mut version = from.version;
        // A log that was just reset to a checkpoint has a header but no entry, so a slice from the
        // start of a segment always includes the header.
        let end = if from.offset == 0 {
            HEADER
        } else {
            from.offset
        };
        let mut slice = LogSlice {
            segment: from.segment,
            start: from.offset,
            end,
            last: version,
            time_ms: 0,
        };

        // Read the entries, and start a new slice with each segment.
        let mut slices = Vec::new();
        while version < to {
            let entry = log_reader.read(version, &mut cursor)?;
            let segment = log_reader.segment(cursor.segment).first;
            if segment != slice.segment {
                slices.push(slice);
                slice = LogSlice {
                    segment,
                    start: 0,
                    end: 0,
                    last: version,
                    time_ms: 0,
                };
            }
            version = entry.header.version;
            cursor.offset += entry.header.length;
            slice.end = cursor.offset;
            slice.last = version;
            slice.time_ms = entry.header.time_ms;
        }
        // Drop the scanned log from this process's resident memory.
        log_reader.release();
        slices.push(slice);

        // Include an empty new segment, because a checkpoint may point to it.
        let segment = self.log.head().end().segment;
        if segment > slice.segment && segment == to.next() {
            slices.push(LogSlice {
                segment,
                start: 0,
                end: HEADER,
                ..slice
            });
        }
        slices.retain(|slice| slice.start < slice.end);
        Ok(slices)
    }

    /// Translates a position, whose segment may be pruned or from another node, to the local log.
    pub(crate) fn local_position(
        &self,
        from: Option<LogPosition>,
    ) -> Result<LogPosition, StoreError> {
        let segments = self.log.list()?;
        let begin = |segment: Version| LogPosition {
            version: Version(segment.0 - 1),
            segment,
            offset: 0,
        };
        let Some(from) = from else {
            // Without a position, start at the oldest segment.
            return Ok(begin(segments.first().copied().unwrap_or(Version(1))));
        };
        let next = from.version.next();
        // Ignore a segment after the end of the log: a crashed writer left it.
        let has_next = segments.contains(&next) && next <= self.log.head().end().segment;
        // The next entry starts a local segment, so continue at the start of that.
        if has_next && from.segment != next {
            return Ok(begin(next));
        }
        if segments.contains(&from.segment) {
            return Ok(from);
        }
        Err(LogError::Purged {
            path: self.log.path().to_owned(),
            version: next,
        }
        .into())
    }

    /// Returns the entries from `from` to the next local segment boundary as a segment of their
    /// own, and ends the active segment if needed. This continues a log that another node has
    /// uploaded. Returns `None` if `from` is at a boundary.
    ///
    /// # Errors
    /// `InDoubt` if the end of the segment is not committed in time, and `Log` on an I/O error.
    pub fn bridge(&self, from: LogPosition) -> Result<Option<(LogSlice, Vec<u8>)>, StoreError> {
        if self.log.head().end().segment == from.segment {
            // End the segment, and wait until its entries are committed.
            let end = self.log.end_segment(Log::ANY_SIZE)?.version;
            self.store
                .wait_until(Some(TIMEOUT), || self.store.head() >= end)?;
        }
        let first = from.version.next();
        let slices = self.log_slices(Some(from), None)?;
        // A segment starts just after `from`, so nothing has to be bridged.
        if self.log.list()?.contains(&first) {
            return Ok(None);
        }
        // The first slice reaches the end of its segment only if another slice follows it.
        let [rest, _, ..] = slices[..] else {
            return Err(StoreError::InDoubt {
                reason: "the end of the log is not committed yet".into(),
            });
        };
        // An excerpt is a range of entries with a new segment header.
        let bytes = self
            .log
            .shipping()
            .excerpt(rest.segment, rest.start..rest.end)?;
        let slice = LogSlice {
            segment: first,
            start: 0,
            end: bytes.len() as u64,
            ..rest
        };
        Ok(Some((slice, bytes)))
    }

    /// Reads bytes of a segment at offset `start`. They must lie within a [`LogSlice`].
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn read_log(
        &self,
        segment: Version,
        start: u64,
        buffer: &mut [u8],
    ) -> Result<(), StoreError> {
        Ok(self.log.shipping().segment(segment)?.read(start, buffer)?)
    }

    /// Returns the end position and the commit time of a version, or `None` if it is not stored.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn end_of(&self, version: Version) -> Result<Option<(LogPosition, i64)>, StoreError> {
        self.epochs.refresh()?;
        let epoch = match self.epochs.containing(&self.epochs.current(), version) {
            Err(StoreError::HistoryPruned { .. }) => return Ok(None),
            epoch => epoch?,
        };
        let index = epoch.index.read();
        if index.start() == version && index.checkpoint_ms().is_some() {
            // The index starts after this version, so only the manifest has its position.
            let manifest = Manifest::read(self.log, version)?;
            let position = LogPosition {
                version,
                segment: manifest.segment,
                offset: manifest.offset,
            };
            return Ok(Some((position, manifest.time_ms)));
        }
        let Some(entry) = index.entry(version) else {
            return Ok(None);
        };
        let segment = epoch.log_reader.segment(entry.segment);
        let position = LogPosition {
            version,
            segment: segment.first,
            offset: entry.offset + segment.entry(entry.offset)?.header.length,
        };
        Ok(Some((position, entry.time_ms)))
    }

    /// Returns the version before the first entry of the log.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn log_start(&self) -> Result<Version, StoreError> {
        Ok(self.log.start()?)
    }

    /// Returns the newest checkpoint at or before a position whose following log still exists.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn newest_checkpoint(
        &self,
        before: LogPosition,
    ) -> Result<Option<CheckpointFiles>, StoreError> {
        self.first_checkpoint(before, catalog::versions(self.log)?.into_iter().rev())
    }

    /// Returns the oldest checkpoint at or before a position whose following log still exists.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn oldest_checkpoint(
        &self,
        before: LogPosition,
    ) -> Result<Option<CheckpointFiles>, StoreError> {
        self.first_checkpoint(before, catalog::versions(self.log)?.into_iter())
    }

    /// Like [`ReplicationSource::newest_checkpoint`], but skips no readable checkpoint with a bulk
    /// tree that is newer than `after`.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn next_checkpoint(
        &self,
        after: Version,
        before: LogPosition,
    ) -> Result<Option<CheckpointFiles>, StoreError> {
        for version in catalog::versions(self.log)? {
            if version <= after {
                continue;
            }
            let files = self.first_checkpoint(before, [version].into_iter());
            // `readable` turns a corrupt manifest into `None`, which is skipped.
            if let Some(files) = StoreError::readable(files)?.flatten()
                && files.has_bulk_tree
            {
                return Ok(Some(files));
            }
        }
        self.newest_checkpoint(before)
    }

    /// Returns the first of `versions` that is at or before a position, and whose following log
    /// still exists.
    fn first_checkpoint(
        &self,
        before: LogPosition,
        versions: impl Iterator<Item = Version>,
    ) -> Result<Option<CheckpointFiles>, StoreError> {
        let start = self.log.list()?.first().copied();
        for version in versions.filter(|version| *version <= before.version) {
            let Manifest {
                time_ms,
                segment,
                offset,
                packs,
                bulk_root,
                ..
            } = Manifest::read(self.log, version)?;
            if segment <= before.segment && start.is_some_and(|start| start <= segment) {
                return Ok(Some(CheckpointFiles {
                    version,
                    time_ms,
                    segment,
                    offset,
                    packs,
                    has_bulk_tree: bulk_root.is_some(),
                }));
            }
        }
        Ok(None)
    }

    /// Returns the index of the newest checkpoint from which all retained history can be read.
    /// `checkpoints` has their versions and times in milliseconds, oldest first.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn retention_base(
        &self,
        checkpoints: &[(Version, i64)],
    ) -> Result<Option<usize>, StoreError> {
        // Local pruning accounts for references to old versions, so never go beyond it.
        let Some(oldest) = catalog::versions(self.log)?.first().copied() else {
            return Ok(None);
        };
        let retention = self.epochs.retention()?;
        let head = self.store.head();
        let now_ms = self.log.disk().now_ms();
        let is_old = |&(version, time_ms): &(Version, i64)| {
            version <= oldest && retention.starts_after((version, time_ms), (head, now_ms))
        };
        Ok(checkpoints.iter().rposition(is_old))
    }

    /// Returns the oldest version that is referenced after the newest checkpoint and missing from
    /// it.
    pub fn oldest_unpinned_reference(&self) -> Option<Version> {
        self.epochs
            .current()
            .index
            .read()
            .unpinned_references()
            .into_iter()
            .min()
    }

    /// Opens the newest checkpoint for transfer to a replica, if there is one.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn checkpoint_image(&self) -> Result<Option<CheckpointImage>, StoreError> {
        CheckpointImage::newest(self.log)
    }

    /// Verifies a checkpoint's manifest, and what it uses in its `new` packs. Returns false if
    /// `should_continue` has cancelled the check.
    ///
    /// # Errors
    /// `Log` if a file is corrupt or cannot be read.
    pub fn check_checkpoint(
        &self,
        version: Version,
        new: &[u32],
        should_continue: &dyn Fn() -> bool,
    ) -> Result<bool, StoreError> {
        let log = self.log;
        let manifest = ManifestFiles::of(log).read_original(version)?;
        // A repack may have replaced the manifest, so check only the packs that it still lists.
        let new = Vec::from_iter(
            new.iter()
                .copied()
                .filter(|number| manifest.packs.contains(number)),
        );
        Ok(manifest
            .packs(log)
            .check_new(manifest.roots(), &new, should_continue)?)
    }

    /// Returns the path of a pack file.
    pub fn pack_path(&self, number: u32) -> PathBuf {
        pack_path(&pack_directory(self.log), number)
    }

    /// Returns the content of the `KEY` file, or `None` if the store is not encrypted.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn key_file(&self) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.log.key_file()?)
    }
}

/// A new checkpoint is worth uploading after this many bytes of log.
pub const CHECKPOINT_UPLOAD_BYTES: u64 = TARGET_BYTES;
