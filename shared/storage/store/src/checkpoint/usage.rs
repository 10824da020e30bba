//! Measures the disk space of a store's history: the log, and the packs that only older checkpoints
//! need.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use maniac_base::Version;
use maniac_chunk::pack_path;
use maniac_disk::Space;
use maniac_log::{Log, segment_path};

use crate::epoch::pack_directory;
use crate::error::StoreError;
use crate::limits::Limits;
use crate::manifests::manifest::Manifest;
use crate::size_limits::SizeLimits;

/// The sizes of a store's files at one moment, in bytes.
pub(crate) struct DiskUsage {
    /// Each segment by its first version, in ascending order.
    segments: Vec<(Version, u64)>,
    /// The packs that the newest checkpoint does not use.
    old_packs: BTreeMap<u32, u64>,
    /// The packs of the newest checkpoint.
    database_bytes: u64,
    space: Space,
    /// The first segment that the checkpoint before the newest does not cover.
    recent_segment: Version,
}

impl DiskUsage {
    /// Measures the log and the packs of `checkpoints`, which are in ascending order.
    pub(crate) fn read(log: &Log, checkpoints: &[Manifest]) -> Result<DiskUsage, StoreError> {
        let length = |path: &Path| match log.disk().stat(path) {
            Ok(stat) => Ok(stat.length),
            // The file was pruned concurrently, so it takes no space.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            Err(error) => Err(StoreError::io(path, "look at")(error)),
        };
        let mut segments = Vec::new();
        for first in log.list()? {
            segments.push((first, length(&segment_path(log.path(), first))?));
        }

        let numbers: BTreeSet<u32> = checkpoints
            .iter()
            .flat_map(|checkpoint| &checkpoint.packs)
            .copied()
            .collect();
        let mut old_packs = BTreeMap::new();
        for number in numbers {
            old_packs.insert(number, length(&pack_path(&pack_directory(log), number))?);
        }
        // The packs of the newest checkpoint count as the database instead of as history.
        let mut database_bytes = 0;
        if let Some(newest) = checkpoints.last() {
            for number in &newest.packs {
                database_bytes += old_packs.remove(number).unwrap_or(0);
            }
        }

        let space = log
            .disk()
            .space(log.path())
            .map_err(StoreError::io(log.path(), "measure the file system of"))?;
        let previous = checkpoints.iter().nth_back(1);
        Ok(DiskUsage {
            recent_segment: previous.map_or(Version(0), |checkpoint| checkpoint.segment),
            segments,
            old_packs,
            database_bytes,
            space,
        })
    }

    pub(crate) fn segments(&self) -> &[(Version, u64)] {
        &self.segments
    }

    pub(crate) fn database_bytes(&self) -> u64 {
        self.database_bytes
    }

    pub(crate) fn space(&self) -> Space {
        self.space
    }

    /// Returns the size of the segments that start at or after `first`.
    pub(crate) fn log_bytes_from(&self, first: Version) -> u64 {
        self.segments
            .iter()
            .filter(|(segment, _)| *segment >= first)
            .map(|(_, bytes)| bytes)
            .sum()
    }

    pub(crate) fn old_pack_bytes(&self) -> u64 {
        self.old_packs.values().sum()
    }

    pub(crate) fn history_bytes(&self) -> u64 {
        self.log_bytes_from(Version(0)) + self.old_pack_bytes()
    }

    /// Returns the size of the history if the log started with the segment `first`, and if only the
    /// checkpoints `kept` existed.
    pub(crate) fn history_bytes_with<'m>(
        &self,
        first: Version,
        kept: impl Iterator<Item = &'m Manifest>,
    ) -> u64 {
        let packs: BTreeSet<&u32> = kept.flat_map(|checkpoint| &checkpoint.packs).collect();
        self.log_bytes_from(first) + self.old_bytes_of(packs.into_iter())
    }

    /// Returns the size of those of `packs` that the newest checkpoint does not use.
    pub(crate) fn old_bytes_of<'p>(&self, packs: impl Iterator<Item = &'p u32>) -> u64 {
        packs.filter_map(|number| self.old_packs.get(number)).sum()
    }

    /// Returns the largest history that satisfies the limits.
    pub(crate) fn allowance(&self, limits: SizeLimits) -> u64 {
        // Expect as much log as the last checkpoint had, whose pages are then written once more.
        let recent_bytes = self.log_bytes_from(self.recent_segment);
        let next_checkpoint_bytes = 2 * recent_bytes.min(Limits::default().bytes);
        limits.allowance(
            self.history_bytes(),
            self.database_bytes,
            self.space,
            next_checkpoint_bytes,
        )
    }
}
