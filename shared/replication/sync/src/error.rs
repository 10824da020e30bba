//! The crate's error type.

use std::path::{Path, PathBuf};

use maniac_base::{Kind, PageError};
use maniac_connection::ConnectionError;
use maniac_remote::RemoteError;
use maniac_store::{LogError, StoreError};

pub(crate) type Result<T> = std::result::Result<T, SyncError>;

/// An error in cloning, fetching or pushing. Repeating the operation is always safe.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the fields")]
pub enum SyncError {
    /// The local store failed.
    #[error(transparent)]
    Local(#[from] ConnectionError),
    /// The bucket failed, or has a corrupt object.
    #[error(transparent)]
    Remote(#[from] RemoteError),
    /// The store is not a clone.
    #[error(
        "{path} has no origin: publish it with maniac_push('s3://bucket/prefix'), or use maniac_clone"
    )]
    NoOrigin { path: PathBuf },
    /// Another clone has pushed since the last pull.
    #[error("{url} has changes that this clone lacks: pull first")]
    PullFirst { url: String },
    /// The origin and the store do not belong together.
    #[error("{url} {reason}")]
    Mismatch { url: String, reason: String },
    /// The origin has no commit.
    #[error(
        "nothing has been pushed to {url}: check the URL, or publish a store there with maniac_push"
    )]
    Empty { url: String },
    /// The destination of a clone exists, or is being created.
    #[error("{path} exists already: choose another path, or remove it first")]
    Exists { path: PathBuf },
}

impl SyncError {
    /// Returns the category of the error, from which the hosts derive their error codes.
    pub fn kind(&self) -> Kind {
        match self {
            SyncError::Local(error) => error.kind(),
            SyncError::Remote(error) => error.kind(),
            SyncError::PullFirst { .. } => Kind::Stale,
            SyncError::Empty { .. } => Kind::NotFound,
            SyncError::Exists { .. } => Kind::Exists,
            SyncError::NoOrigin { .. } | SyncError::Mismatch { .. } => Kind::Input,
        }
    }

    pub(crate) fn mismatch(url: &str, reason: impl Into<String>) -> SyncError {
        SyncError::Mismatch {
            url: url.to_owned(),
            reason: reason.into(),
        }
    }

    pub(crate) fn io(
        path: &Path,
        action: &'static str,
    ) -> impl FnOnce(std::io::Error) -> SyncError + use<> {
        let path = path.to_owned();
        move |source| {
            LogError::Io {
                path,
                action,
                source,
            }
            .into()
        }
    }
}

impl From<StoreError> for SyncError {
    fn from(error: StoreError) -> SyncError {
        SyncError::Local(error.into())
    }
}

impl From<LogError> for SyncError {
    fn from(error: LogError) -> SyncError {
        StoreError::from(error).into()
    }
}

impl From<PageError> for SyncError {
    fn from(error: PageError) -> SyncError {
        SyncError::Local(error.into())
    }
}
