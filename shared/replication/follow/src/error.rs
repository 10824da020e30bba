//! The errors of following a file.

use std::io;
use std::path::{Path, PathBuf};

use maniac_base::Kind;
use maniac_connection::ConnectionError;
use maniac_store::{LogError, StoreError};

/// A failure to follow a file. [`FollowError::kind`] classifies it.
#[derive(Debug, thiserror::Error)]
#[allow(
    missing_docs,
    reason = "the messages describe the variants and their fields"
)]
pub enum FollowError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Commit(#[from] ConnectionError),
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        path: PathBuf,
        action: &'static str,
        source: io::Error,
    },
    /// The file or the store is unsuitable.
    #[error("{} cannot be followed: {reason}", path.display())]
    Refused { path: PathBuf, reason: String },
    /// The file has no consistent state at the moment. The capture reports this only if it lasts.
    #[error("{} cannot be read: {reason}", path.display())]
    Busy { path: PathBuf, reason: &'static str },
    /// An error that the capture has reported, possibly from another process.
    #[error("{message}")]
    Reported { kind: Kind, message: String },
    #[error(
        "the capture of {} has not answered in time: check whether its process is suspended, or wait longer",
        store.display()
    )]
    Timeout { store: PathBuf },
    /// No capture runs, and the store is not known to have the file's newest commits.
    #[error(
        "{} may lack commits, because nothing follows its file {}, which {reason}. Run `maniac follow` for the \
         file, or read the store as it is with allow_stale := true in DuckDB, or --allow-stale in `maniac query`",
        store.display(),
        file.display()
    )]
    NotProvable {
        store: PathBuf,
        file: PathBuf,
        reason: String,
    },
    #[error("following was interrupted")]
    Interrupted,
}

pub(crate) type Result<T> = std::result::Result<T, FollowError>;

impl From<LogError> for FollowError {
    fn from(error: LogError) -> FollowError {
        FollowError::Store(error.into())
    }
}

impl FollowError {
    /// Returns the category of the error.
    pub fn kind(&self) -> Kind {
        match self {
            FollowError::Store(error) => error.kind(),
            FollowError::Commit(error) => error.kind(),
            FollowError::Io { source, .. } => Kind::of_io(source),
            FollowError::Refused { .. } => Kind::Input,
            FollowError::Busy { .. } | FollowError::Timeout { .. } => Kind::Busy,
            FollowError::NotProvable { .. } => Kind::Unavailable,
            FollowError::Reported { kind, .. } => *kind,
            FollowError::Interrupted => Kind::Interrupted,
        }
    }

    pub(crate) fn io(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> FollowError {
        move |source| FollowError::Io {
            path: path.to_owned(),
            action,
            source,
        }
    }

    pub(crate) fn refused(path: &Path, reason: impl Into<String>) -> FollowError {
        FollowError::Refused {
            path: path.to_owned(),
            reason: reason.into(),
        }
    }
}
