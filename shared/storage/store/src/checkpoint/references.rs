//! Finds entries that reference an older version: forks, tags and merges. The checkpoint before
//! such an entry may lack that version; the next checkpoint [pins](crate::manifests::manifest::Pin)
//! it.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_log::{BranchNote, Defect, EntryKind, EntryRef, HEADER, TagNote, TransactionNote};

use crate::error::StoreError;
use crate::snapshot::Snapshot;
use crate::store::Store;

/// Returns the branch and version that an entry forks from, tags or merges.
pub(crate) fn referenced_by(entry: &EntryRef<'_>) -> Result<Option<(BranchId, Version)>, Defect> {
    let note = entry.note()?;
    Ok(match entry.header.kind {
        Some(EntryKind::BranchCreated) => {
            BranchNote::decode(&note).map(|note| (note.parent, note.fork))
        }
        Some(EntryKind::Tagged) => {
            TagNote::decode(&note).map(|note| (entry.header.branch, note.version))
        }
        Some(EntryKind::Transaction) => TransactionNote::decode(&note).and_then(|note| note.merged),
        _ => None,
    })
}

/// Returns true if an entry after `after`, up to `to`, may reference a version that `checkpoint`
/// lacks, or has its pages in a later checkpoint. The entries start at `offset` in `segment`.
pub(crate) fn references_before(
    store: &Arc<Store>,
    checkpoint: Version,
    (segment, offset): (Version, u64),
    (after, to): (Version, Version),
) -> Result<bool, StoreError> {
    // An offset of 0 stands for the start of the segment, whose entries follow its header.
    let (log_reader, mut cursor) = store.log().reader_at(segment, offset.max(HEADER))?;
    // An older version is in the checkpoint too if its branch had no commit in between.
    let is_in_checkpoint = |(branch, at)| {
        at >= checkpoint
            || Snapshot::at_version(store, branch, checkpoint)
                .is_ok_and(|snapshot| snapshot.version() <= at)
    };
    let mut version = after;
    let mut needs_other_checkpoint = false;
    while version < to && !needs_other_checkpoint {
        let entry = log_reader.read(version, &mut cursor)?;
        let reference =
            referenced_by(&entry).map_err(|defect| defect.at(store.path(), cursor.offset))?;
        let lacks_reference = reference.is_some_and(|point| !is_in_checkpoint(point));
        // `bulk_checkpoint` names the checkpoint that holds the pages of a large transaction.
        needs_other_checkpoint = lacks_reference || entry.bulk_checkpoint() > Some(checkpoint);
        version = entry.header.version;
        cursor.offset += entry.header.length;
    }
    // Drop the scanned log from this process's resident memory.
    log_reader.release();
    Ok(needs_other_checkpoint)
}
