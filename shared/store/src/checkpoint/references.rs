//! Entries that refer to an older version: a branch's fork, a tag, what was merged. A checkpoint in front of such an entry
//! may lack that version, and the next one has it.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_log::{BranchNote, Defect, EntryKind, EntryRef, HEADER, TagNote, TransactionNote};

use crate::error::StoreError;
use crate::store::Store;

pub(crate) fn referred_by(entry: &EntryRef<'_>) -> Result<Option<(BranchId, Version)>, Defect> {
    let note = entry.note()?;
    Ok(match entry.header.kind {
        Some(EntryKind::BranchCreated) => BranchNote::decode(&note).map(|note| (note.parent, note.fork)),
        Some(EntryKind::Tagged) => TagNote::decode(&note).map(|note| (entry.header.branch, note.version)),
        Some(EntryKind::Transaction) => TransactionNote::decode(&note).and_then(|note| note.merged),
        _ => None,
    })
}

impl Store {
    /// The oldest version that the log behind the newest checkpoint refers to, and that is not in that one.
    pub fn needed_before_checkpoint(&self) -> Option<Version> {
        self.now().index.read().referred_before().into_iter().min()
    }

    /// Whether the entries behind `after` up to `to` may refer to a version that a checkpoint does not have. They begin in
    /// a `segment` at an `offset`.
    pub(crate) fn refer_before(
        self: &Arc<Self>,
        checkpoint: Version,
        (segment, offset): (Version, u64),
        (after, to): (Version, Version),
    ) -> Result<bool, StoreError> {
        let (stretch, mut cursor) = self.log.stretch_at(segment, offset.max(HEADER))?;
        let has =
            |(branch, at)| at >= checkpoint || self.snapshot(branch, checkpoint).is_ok_and(|then| then.version() <= at);
        let (mut version, mut found) = (after, false);
        while version < to && !found {
            let entry = stretch.read(version, &mut cursor)?;
            found = !referred_by(&entry).map_err(|defect| defect.at(self.path(), cursor.offset))?.is_none_or(has);
            version = entry.header.version;
            cursor.offset += entry.header.length;
        }
        stretch.release();
        Ok(found)
    }
}
