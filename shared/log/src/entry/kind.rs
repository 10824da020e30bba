//! Kinds of entries, and what becomes of those that this build doesn't know.
//!
//! A new kind needs
//!
//! - a number here, from 128 on if what follows means something else to those who don't know it, and its place in `ALL`;
//! - what it does, in `Index::apply` (`shared/store/src/index/mod.rs`);
//! - a place in the manifest if it is to outlive a checkpoint (`shared/store/src/manifests/manifest.rs`, `checkpoint/write.rs`);
//! - `oldest_referred` in `shared/store/src/checkpoint/prune.rs`, if it refers to an older version;
//! - a name in `maniac_log` (`shared/history/src/relations/log.rs`), and a row in `docs/format.md`.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    /// Pages that one SQLite transaction wrote, and the rows that it changed.
    Transaction = 1,
    /// A branch; the note holds its parent, fork version and name.
    BranchCreated = 2,
    /// The end of a branch.
    BranchDropped = 3,
    /// A new name for a branch; the note is the name.
    BranchRenamed = 4,
    /// How much of the past is kept from now on.
    Retention = 5,
    /// A name for a version of the entry's branch.
    Tagged = 6,
    /// The end of such a name, which is the note.
    Untagged = 7,
    /// How pages that are put to rest are compressed from now on.
    Compression = 8,
    /// The nodes of a cluster, which are the note.
    Membership = 128,
    /// Nothing, in a cluster. By a leader's first one, all in front of it is committed.
    Blank = 129,
}

/// Kinds from here on must be understood: without them, what follows means something else.
const MUST_BE_UNDERSTOOD: u8 = 128;

impl EntryKind {
    const ALL: [EntryKind; 10] = [
        EntryKind::Transaction,
        EntryKind::BranchCreated,
        EntryKind::BranchDropped,
        EntryKind::BranchRenamed,
        EntryKind::Retention,
        EntryKind::Tagged,
        EntryKind::Untagged,
        EntryKind::Compression,
        EntryKind::Membership,
        EntryKind::Blank,
    ];

    /// The kind; nothing for one that is passed over; an error for one that can't be.
    pub(super) fn from_byte(byte: u8) -> Result<Option<EntryKind>, u8> {
        match EntryKind::ALL.into_iter().find(|kind| *kind as u8 == byte) {
            None if byte >= MUST_BE_UNDERSTOOD => Err(byte),
            kind => Ok(kind),
        }
    }
}
