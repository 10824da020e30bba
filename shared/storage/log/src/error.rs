//! The error type of this crate.

use std::io;
use std::path::{Path, PathBuf};

use maniac_base::{Kind, Unreadable, UnsupportedFormat, Version};
use maniac_crypto::KeyId;

/// A failure to open, read or write a log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The directory has no log.
    #[error("{path} is not a Maniac store: {reason}")]
    NotAStore {
        /// The affected file or store.
        path: PathBuf,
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
    /// A segment requires features that this build lacks.
    #[error(
        "{path} needs a newer Maniac: it uses features {features:#x} of the format, which this one does not know"
    )]
    NewerFeatures {
        /// The affected file or store.
        path: PathBuf,
        /// The unknown feature flags.
        features: u64,
    },
    /// An entry is unknown to this build, and cannot be skipped.
    #[error(
        "{path} needs a newer Maniac: at byte {offset} is {what} {kind}, which this one does not know"
    )]
    NewerEntry {
        /// The affected file or store.
        path: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// Describes the unknown field.
        what: &'static str,
        /// The field's value.
        kind: u8,
    },
    /// A build with an incompatible `HEAD` has the store open.
    #[error(
        "{path} is in use by another version of Maniac; close it there, or use the same version of both extensions"
    )]
    OtherBuild {
        /// The affected file or store.
        path: PathBuf,
    },
    /// `LOCK` or `HEAD` was replaced while the store was open.
    #[error(
        "{path} was deleted, replaced or overwritten while the store was open. No commit is lost. Close the store in \
         every process, then open it again"
    )]
    SharedFileReplaced {
        /// The affected file or store.
        path: PathBuf,
    },
    /// Another process has held the append lock for too long. Nothing was written.
    #[error(
        "nothing was committed, because another process keeps appending to {path}, or is suspended in a commit: resume or \
         end that process, which `maniac status` names, or wait longer with PRAGMA busy_timeout"
    )]
    AppendLockBusy {
        /// The affected store.
        path: PathBuf,
    },
    /// The version was discarded after a failed fsync.
    #[error(
        "{path}: the disk failed to write version {version}, or one that it builds on. The transaction is not \
             committed: roll back and run it again"
    )]
    Lost {
        /// The affected file or store.
        path: PathBuf,
        /// The affected version.
        version: Version,
    },
    /// A new leader has overwritten the uncommitted version.
    #[error(
        "{path}: version {version}, which this transaction builds on, was not committed before the leader changed: \
             roll back and run the transaction again"
    )]
    Replaced {
        /// The affected file or store.
        path: PathBuf,
        /// The affected version.
        version: Version,
    },
    /// The version has been removed from the start of the log.
    #[error("version {version} of {path} is not kept any more: it was pruned from the log")]
    Purged {
        /// The affected file or store.
        path: PathBuf,
        /// The affected version.
        version: Version,
    },
    /// The store is encrypted, and no key was given.
    #[error(
        "{path} is encrypted with key {wanted}: give it with keyfile=PATH or maniac_key() in SQLite, keyfile := in \
         DuckDB, --keyfile in a command, or the environment variable MANIAC_KEYFILE or MANIAC_KEY"
    )]
    KeyMissing {
        /// The affected file or store.
        path: PathBuf,
        /// The id of the store's master key.
        wanted: KeyId,
    },
    /// The given key is not the store's master key.
    #[error(
        "{path} is encrypted with key {wanted}, and {from} gave key {given}: give the key that encrypts the store"
    )]
    WrongKey {
        /// The affected file or store.
        path: PathBuf,
        /// The origin of the given key.
        from: String,
        /// The id of the given key.
        given: KeyId,
        /// The id of the store's master key.
        wanted: KeyId,
    },
    /// A key was given for an unencrypted store.
    #[error(
        "{path} is not encrypted, but {from} gave a key: open it with an empty keyfile=, and to encrypt what it holds, \
             maniac_export it and maniac_import that into a new store with a key"
    )]
    NotEncrypted {
        /// The affected file or store.
        path: PathBuf,
        /// The origin of the given key.
        from: String,
    },
    /// A key rotation was requested for an unencrypted store.
    #[error(
        "{path} is not encrypted, so it has no key to change; maniac_import into a new store with a key"
    )]
    NoKeyToChange {
        /// The affected file or store.
        path: PathBuf,
    },
    /// Another process rotated the key, and this process did not receive the new one.
    #[error("{path} cannot be read: {reason}")]
    NoDataKey {
        /// The affected file or store.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// This process cannot write to the store.
    #[error("{path} is open for reading only")]
    ReadOnly {
        /// The affected file or store.
        path: PathBuf,
    },
    /// The log belongs to a cluster, so only Raft may append to it.
    #[error(
        "{path} is a node of a cluster: only Maniac's SQLite extension with the feature `raft` can write to it"
    )]
    Replica {
        /// The affected file or store.
        path: PathBuf,
    },
    /// The log was opened by the parent of this forked process.
    #[error("{path} was opened before this process forked; open it again in the child")]
    Forked {
        /// The affected file or store.
        path: PathBuf,
    },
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

impl LogError {
    /// Classifies the error.
    pub fn kind(&self) -> Kind {
        match self {
            LogError::NotAStore { .. } | LogError::Purged { .. } => Kind::NotFound,
            LogError::Format { .. }
            | LogError::NewerFeatures { .. }
            | LogError::NewerEntry { .. }
            | LogError::OtherBuild { .. } => Kind::NewerFormat,
            LogError::KeyMissing { .. }
            | LogError::WrongKey { .. }
            | LogError::NotEncrypted { .. }
            | LogError::NoKeyToChange { .. }
            | LogError::NoDataKey { .. } => Kind::Input,
            LogError::Lost { .. } | LogError::SharedFileReplaced { .. } => Kind::Unavailable,
            LogError::Replaced { .. } => Kind::Stale,
            LogError::AppendLockBusy { .. } => Kind::Busy,
            LogError::ReadOnly { .. } | LogError::Replica { .. } => Kind::ReadOnly,
            LogError::Forked { .. } => Kind::Misuse,
            LogError::Corrupt { .. } => Kind::Corrupt,
            LogError::Io { source, .. } => Kind::of_io(source),
        }
    }

    /// Returns true if the error reports a file that does not exist.
    pub fn is_missing_file(&self) -> bool {
        matches!(self, LogError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Returns a closure for `map_err` that adds the path and the failed action to an I/O error.
    pub fn io(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> LogError {
        move |source| LogError::Io {
            path: path.to_owned(),
            action,
            source,
        }
    }

    /// Returns a closure for `map_err` that adds the path to a decoding error.
    pub fn unreadable(path: &Path) -> impl Fn(Unreadable) -> LogError {
        let path = path.to_owned();
        move |unreadable| match unreadable {
            Unreadable::Format(format) => LogError::Format {
                path: path.clone(),
                format,
            },
            Unreadable::Corrupt(reason) => LogError::corrupt(&path, 0, reason),
        }
    }

    /// Returns a `Corrupt` error at a byte offset of a file.
    pub fn corrupt(path: &Path, offset: u64, reason: impl Into<String>) -> LogError {
        LogError::Corrupt {
            path: path.to_owned(),
            offset,
            reason: reason.into(),
        }
    }
}
