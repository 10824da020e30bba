//! Constants and helpers that the parts of the entry format share.

use std::path::Path;

use crate::error::LogError;

/// `MENT` read as a little-endian integer.
pub(crate) const MAGIC: u32 = u32::from_le_bytes(*b"MENT");
pub(crate) const CHECKSUM: usize = 8;

/// A decoding error that has no file and offset yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// The bytes are invalid, for the given reason.
    Corrupt(&'static str),
    /// A newer build wrote the entry. Holds a description of the field, and its unknown value.
    Newer(&'static str, u8),
}

impl Defect {
    /// Converts the defect to an error at a byte offset of a file.
    pub fn at(self, path: &Path, offset: u64) -> LogError {
        match self {
            Defect::Corrupt(reason) => LogError::corrupt(path, offset, reason),
            Defect::Newer(what, kind) => LogError::NewerEntry {
                path: path.to_owned(),
                offset,
                what,
                kind,
            },
        }
    }
}

/// The sections of an entry that follow its pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub(crate) enum Part {
    Schema,
    Changeset,
    Note,
}

pub(crate) const fn pad8(n: u64) -> u64 {
    n.div_ceil(8) * 8
}
