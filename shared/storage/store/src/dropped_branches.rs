//! Measures how much of the history the commits of dropped branches take.
//!
//! Commits keep no such count. It is computed on request from the heads of the log's entries, in
//! only those segments that a dropped branch may have written. A process reads each entry once.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_log::{EntryKind, HEADER, Log};
use parking_lot::Mutex;

use crate::checkpoint::usage::DiskUsage;
use crate::epoch::retry_during_pruning;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::manifests::manifest::Manifest;

/// The transactions in the part of a segment that has been read.
struct SegmentUsage {
    /// The last version that has been read.
    last: Version,
    /// The offset after that entry, which is the uncompressed size so far.
    offset: u64,
    /// The uncompressed size of each branch's transactions.
    bytes: BTreeMap<BranchId, u64>,
    /// The branch of each bulk transaction, by the checkpoint that has its pages.
    bulk_transactions: BTreeMap<Version, BranchId>,
}

impl SegmentUsage {
    fn new(first: Version) -> SegmentUsage {
        SegmentUsage {
            last: Version(first.0 - 1),
            offset: HEADER,
            bytes: BTreeMap::new(),
            bulk_transactions: BTreeMap::new(),
        }
    }

    /// Adds the unread entries of the segment that has these versions.
    fn read(
        &mut self,
        log: &Arc<Log>,
        versions: &RangeInclusive<Version>,
    ) -> Result<(), StoreError> {
        if self.last >= *versions.end() {
            return Ok(());
        }
        let (reader, mut cursor) = log.reader_at(*versions.start(), self.offset)?;
        while self.last < *versions.end() {
            let entry = reader.read(self.last, &mut cursor)?;
            let header = &entry.header;
            if header.kind == Some(EntryKind::Transaction) {
                *self.bytes.entry(header.branch).or_default() += header.length;
            }
            if let Some(checkpoint) = entry.bulk_checkpoint() {
                self.bulk_transactions.insert(checkpoint, header.branch);
            }
            cursor.offset += header.length;
            self.offset = cursor.offset;
            self.last = self.last.next();
        }
        // Writers still use the pages of the newest segment, so only the others leave the memory.
        if *versions.start() != log.head().end().segment {
            reader.release();
        }
        Ok(())
    }

    /// Returns the part of the segment's file that some branches take.
    fn share_of(&self, file_bytes: u64, is_counted: impl Fn(BranchId) -> bool) -> u64 {
        let counted = self.bytes.iter().filter(|(branch, _)| is_counted(**branch));
        let bytes: u64 = counted.map(|(_, bytes)| bytes).sum();
        // A smaller file is compressed. Assume that all of its entries have shrunk alike.
        let stored_bytes = file_bytes.min(self.offset);
        (u128::from(bytes) * u128::from(stored_bytes) / u128::from(self.offset)) as u64
    }
}

/// Caches which branches have written the segments, by the first version of each.
#[derive(Default)]
pub(crate) struct BranchUsage(Mutex<BTreeMap<Version, SegmentUsage>>);

impl BranchUsage {
    /// See [`Store::dropped_branch_bytes`](crate::Store::dropped_branch_bytes).
    pub(crate) fn dropped_bytes(&self, epochs: &EpochSet) -> Result<u64, StoreError> {
        let head = epochs.refresh()?;
        // The versions among which each dropped branch has committed.
        let mut lifetimes = BTreeMap::new();
        for (id, state) in epochs.current().index.read().branches_and_dropped() {
            if state.dropped && state.commit_count() > 0 {
                lifetimes.insert(id, state.fork.next()..=state.head());
            }
        }
        if lifetimes.is_empty() {
            return Ok(0);
        }
        let log = epochs.log();
        retry_during_pruning(log, || self.measure(log, head, &lifetimes))
    }

    /// Returns the bytes that the branches of `lifetimes` have written up to the version `head`.
    fn measure(
        &self,
        log: &Arc<Log>,
        head: Version,
        lifetimes: &BTreeMap<BranchId, RangeInclusive<Version>>,
    ) -> Result<u64, StoreError> {
        let checkpoints = Manifest::read_all(log)?;
        let disk_usage = DiskUsage::read(log, &checkpoints)?;
        let segments = disk_usage.segments();
        let is_dropped = |branch| lifetimes.contains_key(&branch);

        let mut cache = self.0.lock();
        // Only the segments that still exist return to the cache.
        let mut known = std::mem::take(&mut *cache);
        let mut bytes = 0;
        for (n, &(first, file_bytes)) in segments.iter().enumerate() {
            let last = match segments.get(n + 1) {
                Some((next, _)) => Version(next.0 - 1).min(head),
                None => head,
            };
            let overlaps = |lifetime: &RangeInclusive<Version>| {
                *lifetime.start() <= last && first <= *lifetime.end()
            };
            if !lifetimes.values().any(overlaps) {
                continue;
            }

            let mut segment = known
                .remove(&first)
                .unwrap_or_else(|| SegmentUsage::new(first));
            segment.read(log, &(first..=last))?;
            bytes += segment.share_of(file_bytes, is_dropped);
            for (checkpoint, branch) in &segment.bulk_transactions {
                if is_dropped(*branch) {
                    bytes += bulk_bytes(*checkpoint, &checkpoints, &disk_usage);
                }
            }
            cache.insert(first, segment);
        }
        Ok(bytes)
    }
}

/// Returns the size of the packs that came with the checkpoint of a bulk transaction, and that the
/// newest checkpoint no longer uses.
fn bulk_bytes(version: Version, checkpoints: &[Manifest], usage: &DiskUsage) -> u64 {
    let Some(n) = checkpoints
        .iter()
        .position(|checkpoint| checkpoint.version == version)
    else {
        return 0;
    };
    let is_log_complete = usage
        .segments()
        .first()
        .is_some_and(|(first, _)| *first == Version(1));
    let earlier_packs: &[u32] = match n.checked_sub(1) {
        Some(previous) => &checkpoints[previous].packs,
        None if is_log_complete => &[],
        // The start of a pruned history has the packs of all earlier commits too, so leave it out.
        None => return 0,
    };
    let packs = checkpoints[n].packs.iter();
    usage.old_bytes_of(packs.filter(|number| !earlier_packs.contains(number)))
}
