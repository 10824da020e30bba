//! The kinds of entries, and the handling of unknown kinds.
//!
//! To add a kind:
//! - Give it a number here, and add it to `ALL`. Use 128 or more if older builds must not skip it.
//! - Apply it in the store's index (`shared/storage/store/src/index/`).
//! - If its effect must survive a checkpoint, add that to the manifest.
//! - If it refers to an older version, handle it in
//!   `shared/storage/store/src/checkpoint/pruner.rs`.
//! - Name it in `maniac_log` (`shared/sqlite/history/src/relations/log.rs`) and in
//!   `docs/format.md`.

/// The operation that an entry records. The numbers are part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    /// Pages that one SQLite transaction wrote, and the rows that it changed.
    Transaction = 1,
    /// Creates a branch. The note is a `BranchNote`.
    BranchCreated = 2,
    /// Drops a branch.
    BranchDropped = 3,
    /// A new name for a branch; the note is the name.
    BranchRenamed = 4,
    /// Sets the retention policy.
    Retention = 5,
    /// Creates a tag. The note is a `TagNote`.
    Tagged = 6,
    /// Removes the tag whose name is the note.
    Untagged = 7,
    /// Sets the compression for later checkpoints.
    Compression = 8,
    /// Sets the limits on the size of the history.
    SizeLimits = 9,
    /// Changes the cluster's membership, which is the note.
    Membership = 128,
    /// Raft's no-op entry. A new leader appends one to commit all earlier entries.
    Blank = 129,
}

/// An unknown kind from this number on cannot be skipped, because it affects later entries.
const MUST_BE_UNDERSTOOD: u8 = 128;

impl EntryKind {
    const ALL: [EntryKind; 11] = [
        EntryKind::Transaction,
        EntryKind::BranchCreated,
        EntryKind::BranchDropped,
        EntryKind::BranchRenamed,
        EntryKind::Retention,
        EntryKind::Tagged,
        EntryKind::Untagged,
        EntryKind::Compression,
        EntryKind::SizeLimits,
        EntryKind::Membership,
        EntryKind::Blank,
    ];

    /// Decodes a kind. An unknown one is `None` if it may be skipped, and otherwise an error.
    pub(super) fn from_byte(byte: u8) -> Result<Option<EntryKind>, u8> {
        match EntryKind::ALL.into_iter().find(|kind| *kind as u8 == byte) {
            None if byte >= MUST_BE_UNDERSTOOD => Err(byte),
            kind => Ok(kind),
        }
    }
}
