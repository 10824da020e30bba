//! The error type of this crate.

use std::io;
use std::path::{Path, PathBuf};

use maniac_base::UnsupportedFormat;

/// A failure to read or write a pack.
#[derive(Debug, thiserror::Error)]
pub enum ChunkError {
    /// Stored data is invalid.
    #[error("{path} is corrupt at byte {offset}: {reason}")]
    Corrupt {
        /// The affected file or store.
        path: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// A description of the problem.
        reason: String,
    },
    /// The file has a format that this build does not read.
    #[error("{path} {format}")]
    Format {
        /// The affected file.
        path: PathBuf,
        /// Its format.
        format: UnsupportedFormat,
    },
    /// Another process rotated the key, and this process did not receive the new one.
    #[error("{path} cannot be read: {reason}")]
    NoDataKey {
        /// The affected file or store.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// A file operation failed.
    #[error("{path}: cannot {action}: {source}")]
    Io {
        /// The affected file or store.
        path: PathBuf,
        /// The operation, as a verb phrase.
        action: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
}

impl ChunkError {
    pub(crate) fn io(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> ChunkError {
        move |source| ChunkError::Io {
            path: path.to_owned(),
            action,
            source,
        }
    }

    pub(crate) fn corrupt(path: &Path, offset: u64, reason: impl Into<String>) -> ChunkError {
        ChunkError::Corrupt {
            path: path.to_owned(),
            offset,
            reason: reason.into(),
        }
    }
}
