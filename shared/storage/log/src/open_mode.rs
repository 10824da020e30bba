//! Distinguishes the files that a log only reads from those that it may change.

use maniac_disk::Open;

/// The access with which a segment, `HEAD` or the keys of a log are opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Nothing on the disk is changed.
    ReadOnly,
    /// The files may be written and repaired.
    ReadWrite,
}

impl OpenMode {
    pub(crate) fn is_writable(self) -> bool {
        self == OpenMode::ReadWrite
    }

    /// Returns the mode in which the disk opens an existing file.
    pub(crate) fn for_file(self) -> Open {
        match self {
            OpenMode::ReadOnly => Open::Read,
            OpenMode::ReadWrite => Open::Write,
        }
    }
}
