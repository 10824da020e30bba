//! The input and the result of an append, with or without a cluster.

use std::borrow::Cow;

use maniac_base::{BranchId, Version};
use maniac_log::{EntryKind, NewEntry, Prepared, TruncationCount};

use crate::commit::id::PendingCommit;
use crate::error::StoreError;
use crate::index::Index;
use crate::tail_reader::TailSummary;

pub(crate) type BuildEntry<'a> =
    Box<dyn FnOnce(&Index, &TailSummary) -> Result<NewEntry<'a>, StoreError> + 'a>;

/// A request to append one entry. `build` makes or refuses it, given the latest index and tail.
pub(crate) struct AppendRequest<'a> {
    pub branch: BranchId,
    /// True for a [`ControlEntry`], false for a transaction.
    pub is_control: bool,
    /// The base version and the truncation count when it was read, if it was not visible then.
    pub truncations: Option<(Version, TruncationCount)>,
    /// The body of a large entry, if it has been written to a file of its own in advance.
    pub prepared: Option<Box<Prepared>>,
    pub build: BuildEntry<'a>,
}

pub(crate) struct Appended {
    /// The version of the first entry; the others follow it.
    pub first: Version,
    /// Set if a cluster has acknowledged the entry before committing it.
    pub pending: Option<PendingCommit>,
}

/// An entry without pages, which changes a branch, a tag or a setting.
pub(crate) struct ControlEntry {
    pub kind: EntryKind,
    branch: BranchId,
    base: Version,
    note: Vec<u8>,
}

/// Builds a control entry. `base` is the version of `branch` to which it refers.
pub(crate) fn control_entry(
    kind: EntryKind,
    branch: BranchId,
    base: Version,
    note: Vec<u8>,
) -> ControlEntry {
    ControlEntry {
        kind,
        branch,
        base,
        note,
    }
}

impl ControlEntry {
    pub(crate) fn into_new_entry<'a>(self) -> NewEntry<'a> {
        NewEntry {
            branch: self.branch,
            base: self.base,
            ..NewEntry::of_note(self.kind, Cow::Owned(self.note))
        }
    }
}
