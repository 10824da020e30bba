//! What of a store's files can be copied elsewhere while others write: whole entries that are on disk, and checkpoints.
//! None of these bytes changes any more.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_chunk::pack_path;
use maniac_disk::Open;
use maniac_log::{HEADER, LogError, TARGET_BYTES, segment_path};

use crate::epoch::pack_directory;
use crate::error::StoreError;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::retention::Retention;
use crate::store::Store;

/// How long a cluster may take to commit what its leader has written.
const PATIENCE: Duration = Duration::from_secs(1);

/// Where a copy of the log ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPlace {
    /// The newest version that it has.
    pub version: Version,
    /// First version of the segment that it ends in, and the offset there.
    pub segment: Version,
    pub offset: u64,
}

/// A run of whole entries in one segment's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPiece {
    pub segment: Version,
    /// Offsets in the file. A piece that starts at 0 has the segment's header.
    pub start: u64,
    pub end: u64,
    /// The newest version in it, and that one's time. A piece with no entry has the version before the segment.
    pub last: Version,
    pub time_ms: i64,
}

/// A checkpoint's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointFiles {
    pub version: Version,
    pub time_ms: i64,
    /// First version of the segment that the log goes on in behind it, and the offset there.
    pub segment: Version,
    pub offset: u64,
    pub packs: Vec<u32>,
}

impl Store {
    /// The log behind `from`, or all that there is, in order: what is visible, once it is on disk. An error of the kind
    /// `Purged` says that it does not reach back so far.
    pub fn pieces(&self, from: Option<LogPlace>) -> Result<Vec<LogPiece>, StoreError> {
        self.pieces_to(from, None)
    }

    /// The same, up to the version of a checkpoint at most.
    pub fn pieces_to(&self, from: Option<LogPlace>, most: Option<Version>) -> Result<Vec<LogPiece>, StoreError> {
        let to = self.whole_head()?.min(most.unwrap_or(Version(u64::MAX)));
        self.log.durable_to(to, self.log.losses())?;
        let from = self.place_here(from)?;
        let (stretch, mut cursor) = self.log.stretch_at(from.segment, from.offset.max(HEADER))?;
        let mut version = from.version;
        // A log that has just begun behind a checkpoint has a header, and no entry.
        let end = if from.offset == 0 { HEADER } else { from.offset };
        let mut piece = LogPiece { segment: from.segment, start: from.offset, end, last: version, time_ms: 0 };
        let mut pieces = Vec::new();
        while version < to {
            let entry = stretch.read(version, &mut cursor)?;
            let segment = stretch.segment(cursor.segment).first;
            if segment != piece.segment {
                pieces.push(piece);
                piece = LogPiece { segment, start: 0, end: 0, last: version, time_ms: 0 };
            }
            version = entry.header.version;
            cursor.offset += entry.header.length;
            piece = LogPiece { end: cursor.offset, last: version, time_ms: entry.header.time_ms, ..piece };
        }
        stretch.release();
        pieces.push(piece);
        // A checkpoint may have begun a segment that has no entry yet, which is where the log goes on behind it.
        let segment = self.log.head().end().segment;
        if segment > piece.segment && segment == to.next() {
            pieces.push(LogPiece { segment, start: 0, end: HEADER, ..piece });
        }
        pieces.retain(|piece| piece.start < piece.end);
        Ok(pieces)
    }

    /// Whether whoever has only a checkpoint may lack a version that the log behind `from` refers to, up to a version.
    pub fn log_needs_more(
        self: &Arc<Self>,
        checkpoint: Version,
        from: LogPlace,
        to: Version,
    ) -> Result<bool, StoreError> {
        if from.version >= to {
            return Ok(false);
        }
        let from = self.place_here(Some(from))?;
        self.refer_before(checkpoint, (from.segment, from.offset), (from.version, to))
    }

    /// Where the log goes on here behind a place that may be in a segment that has gone, or is another node's.
    fn place_here(&self, from: Option<LogPlace>) -> Result<LogPlace, StoreError> {
        let segments = self.log.list()?;
        let begin = |segment: Version| LogPlace { version: Version(segment.0 - 1), segment, offset: 0 };
        let Some(from) = from else {
            return Ok(begin(segments.first().copied().unwrap_or(Version(1))));
        };
        let next = from.version.next();
        // One behind the log's end was left by a writer that died, and goes again.
        let has_next = segments.contains(&next) && next <= self.log.head().end().segment;
        match (has_next && from.segment != next, segments.contains(&from.segment)) {
            (true, _) => Ok(begin(next)),
            (false, true) => Ok(from),
            _ => Err(LogError::Purged { path: self.path().to_owned(), version: next }.into()),
        }
    }

    /// What leads from a version that ends at `from` to the beginning of a segment here, as a segment of its own: for a copy that
    /// has that version from another node. Nothing if a segment begins behind it anyway.
    pub fn bridge(&self, from: LogPlace) -> Result<Option<(LogPiece, Vec<u8>)>, StoreError> {
        if self.log.head().end().segment == from.segment {
            let end = self.log.end_segment(0)?.version;
            self.wait_until(Some(PATIENCE), || self.head() >= end)?;
        }
        let first = from.version.next();
        match self.pieces(Some(from))?[..] {
            _ if self.log.list()?.contains(&first) => Ok(None),
            [rest, _, ..] => {
                let bytes = self.log.excerpt(rest.segment, rest.start..rest.end)?;
                Ok(Some((LogPiece { segment: first, start: 0, end: bytes.len() as u64, ..rest }, bytes)))
            }
            _ => Err(StoreError::Undecided { reason: "the end of the log is not committed yet".into() }),
        }
    }

    /// Bytes of a segment's file, which end where a piece does.
    pub fn read_log(&self, segment: Version, start: u64, buffer: &mut [u8]) -> Result<(), StoreError> {
        let path = segment_path(self.path(), segment);
        let file = self.log.disk().open(&path, Open::Read).map_err(StoreError::io(&path, "open"))?;
        file.read_exact_at(buffer, start).map_err(StoreError::io(&path, "read"))
    }

    /// Where a version ends in the log, and its time. Nothing if it is not here yet, or no more.
    pub fn end_of(self: &Arc<Self>, version: Version) -> Result<Option<(LogPlace, i64)>, StoreError> {
        self.refresh()?;
        let epoch = match self.epoch_with(&self.now(), version) {
            Err(StoreError::Forgotten { .. }) => return Ok(None),
            epoch => epoch?,
        };
        let index = epoch.index.read();
        if index.start() == version && index.checkpoint_ms().is_some() {
            let Manifest { segment, offset, time_ms, .. } = self.manifest(version)?;
            return Ok(Some((LogPlace { version, segment, offset }, time_ms)));
        }
        let Some(at) = index.entry(version) else { return Ok(None) };
        let segment = epoch.stretch.segment(at.segment);
        let offset = at.offset + segment.entry(at.offset)?.header.length;
        Ok(Some((LogPlace { version, segment: segment.first, offset }, at.time_ms)))
    }

    /// The version that the log starts behind.
    pub fn log_start(&self) -> Result<Version, StoreError> {
        Ok(self.log.start()?)
    }

    /// The newest checkpoint behind which the log goes on in front of a place, if there is one.
    pub fn newest_checkpoint(&self, before: LogPlace) -> Result<Option<CheckpointFiles>, StoreError> {
        self.first_checkpoint(before, catalog::list(&**self.log.disk(), self.path())?.into_iter().rev())
    }

    /// The oldest one.
    pub fn oldest_checkpoint(&self, before: LogPlace) -> Result<Option<CheckpointFiles>, StoreError> {
        self.first_checkpoint(before, catalog::list(&**self.log.disk(), self.path())?.into_iter())
    }

    fn first_checkpoint(
        &self,
        before: LogPlace,
        versions: impl Iterator<Item = Version>,
    ) -> Result<Option<CheckpointFiles>, StoreError> {
        let start = self.log.list()?.first().copied();
        for version in versions.filter(|version| *version <= before.version) {
            let Manifest { time_ms, segment, offset, packs, .. } = self.manifest(version)?;
            if segment <= before.segment && start.is_some_and(|start| start <= segment) {
                return Ok(Some(CheckpointFiles { version, time_ms, segment, offset, packs }));
            }
        }
        Ok(None)
    }

    /// Which of these checkpoints, given in order by version and time, is the newest that has all that is kept behind it.
    /// Nothing if none has.
    pub fn kept_since(&self, checkpoints: &[(Version, i64)]) -> Result<Option<usize>, StoreError> {
        // What entries refer to is looked up here, where it is known, when checkpoints go.
        let Some(oldest) = catalog::list(&**self.log.disk(), self.path())?.first().copied() else { return Ok(None) };
        let retention = self.retention()?;
        let (head, now_ms) = (self.head(), self.log.disk().now_ms());
        let is_old = |&(version, time_ms): &(Version, i64)| {
            version <= oldest
                && match retention {
                    Retention::Versions(versions) => version.0 <= head.0.saturating_sub(versions),
                    Retention::Time(ms) => time_ms <= now_ms.saturating_sub_unsigned(ms),
                }
        };
        Ok(checkpoints.iter().rposition(is_old))
    }

    pub fn pack_path(&self, number: u32) -> PathBuf {
        pack_path(&pack_directory(&self.log), number)
    }

    /// The file `KEY` of an encrypted store.
    pub fn key_file(&self) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.log.key_file()?)
    }
}

/// Bytes of log behind a checkpoint from which on another one is worth its copy.
pub const CHECKPOINT_EVERY: u64 = TARGET_BYTES;
