//! The attributes of a followed file, in the part of SQLite's header that is reserved.
//!
//! They are part of page 1, so every backup and bucket has them. An imported file has only the flag
//! for its WAL.
//!
//! | offset | bytes | big-endian |
//! |---|---|---|
//! | 72 | 4, 4 | the file's owner and group |
//! | 80 | 2, 2 | the bits of the mode that the file's directories block, and the mode |
//! | 84 | 4 | the change counter for which they are valid |
//! | 88 | 1 | flags: 1 bytes 72 to 87 are these fields and not a label, 2 the file has a WAL |
//!
//! Other branches can use the same bytes for a [`Label`](crate::Label).

use std::ops::Range;

use maniac_disk::Access;

use crate::page_one::{CHANGE_COUNTER, LABEL, u32_at};

/// All bytes of the header that belong to the store. They are zero in a plain file.
pub(crate) const BYTES: Range<usize> = LABEL.start..FLAGS + 1;
const FLAGS: usize = LABEL.end;
const HAS_ACCESS: u8 = 1;
const HAS_WAL: u8 = 2;

/// Who could use a followed file when a version was captured.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordedAccess {
    pub access: Access,
    /// The bits of the mode that the file's directories block.
    pub blocked: u32,
}

/// Returns the file's access, unless another writer than the capture has committed this version.
pub(crate) fn access(page: &[u8]) -> Option<RecordedAccess> {
    let [user, group, mode, counter] =
        [0, 4, 8, 12].map(|offset| u32_at(page, LABEL.start + offset));
    // SQLite increments the change counter but leaves these bytes alone, so they no longer match
    // after it has committed.
    let is_valid = page[FLAGS] & HAS_ACCESS != 0 && counter == u32_at(page, CHANGE_COUNTER);
    if !is_valid {
        return None;
    }
    Some(RecordedAccess {
        access: Access {
            user,
            group,
            mode: mode & 0o777,
        },
        blocked: mode >> 16,
    })
}

/// Records the file's access in a page that has its final change counter.
pub(crate) fn set_access(page: &mut [u8], recorded: RecordedAccess) {
    let RecordedAccess { access, blocked } = recorded;
    let fields = [
        access.user,
        access.group,
        (blocked << 16) | access.mode,
        u32_at(page, CHANGE_COUNTER),
    ]
    .map(u32::to_be_bytes);
    page[LABEL].copy_from_slice(fields.as_flattened());
    page[FLAGS] |= HAS_ACCESS;
}

/// Returns true if the followed or imported file is in WAL mode.
pub(crate) fn has_wal(page: &[u8]) -> bool {
    page[FLAGS] & HAS_WAL != 0
}

pub(crate) fn set_wal(page: &mut [u8], has_wal: bool) {
    if has_wal {
        page[FLAGS] |= HAS_WAL;
    } else {
        page[FLAGS] &= !HAS_WAL;
    }
}

/// Returns the label of a tracking branch, or zeroes.
pub(crate) fn label(page: &[u8]) -> [u8; 16] {
    if page[FLAGS] & HAS_ACCESS == 0 {
        page[LABEL].try_into().expect("16 bytes")
    } else {
        [0; 16]
    }
}

/// Stores a label in place of the file's access.
pub(crate) fn set_label(page: &mut [u8], label: [u8; 16]) {
    page[LABEL].copy_from_slice(&label);
    page[FLAGS] &= !HAS_ACCESS;
}
