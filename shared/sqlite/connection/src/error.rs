//! Connection errors.

use std::path::PathBuf;

use maniac_base::{Kind, PageError, Version};
use maniac_diff::DiffError;
use maniac_store::{LockHolder, StoreError};

/// A failure of a connection. [`ConnectionError::kind`] tells the host how to react.
#[derive(Debug, thiserror::Error)]
#[allow(
    missing_docs,
    reason = "the messages describe the variants and their fields"
)]
pub enum ConnectionError {
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A page could not be read.
    #[error(transparent)]
    Page(#[from] PageError),
    /// The write lock is taken. The caller should unlock, wait in the queue and retry.
    #[error("another connection is writing to the branch{}", holder.as_ref().map_or(String::new(), |holder| format!(": {holder}")))]
    Busy { holder: Option<LockHolder> },
    /// The snapshot is outdated. The caller should roll back and retry the transaction.
    #[error(
        "the snapshot at version {base} is no longer the head, {head}: roll back and run the transaction again"
    )]
    Stale { base: Version, head: Version },
    /// Another connection committed while this one was in exclusive locking mode.
    #[error(
        "this connection, in exclusive locking mode, is at version {base}, and others have committed version {head}: run \
         PRAGMA locking_mode = normal, and start the transaction again"
    )]
    StaleExclusive { base: Version, head: Version },
    #[error("the transaction is committed in {}, but failed in another attached store: {cause}", committed.display())]
    PartialCommit {
        committed: PathBuf,
        cause: Box<ConnectionError>,
    },
    #[error("cannot write to a read-only snapshot")]
    ReadOnly,
    #[error(
        "the main branch follows {}, and is read-only: write to that file, or to a branch, or stop following with \
         maniac_follow(NULL)",
        file.display()
    )]
    Followed { file: PathBuf },
    #[error(
        "the database's header cannot be updated, because it is damaged or encrypted, as by SQLCipher. Following, merges, \
         resets, clones and exclusive locking mode need a plain header: use the store's own encryption instead"
    )]
    OpaqueHeader,
    #[error("a write must cover exactly one page")]
    PartOfPage,
    #[error("a database cannot have more than 2^32 pages")]
    TooManyPages,
    #[error("the rows of a transaction cannot be read: {0}")]
    Unreadable(DiffError),
    /// An earlier call panicked. The transaction is not committed and must be rolled back.
    #[error(
        "a call has panicked in the middle of a transaction, which has to be rolled back; this is a bug in Maniac"
    )]
    Broken,
}

impl ConnectionError {
    /// Returns the category of the error.
    pub fn kind(&self) -> Kind {
        match self {
            ConnectionError::Store(error) => error.kind(),
            ConnectionError::Page(error) => error.kind(),
            ConnectionError::Busy { .. } => Kind::Busy,
            ConnectionError::Stale { .. } | ConnectionError::StaleExclusive { .. } => Kind::Stale,
            ConnectionError::PartialCommit { .. } => Kind::Undecided,
            ConnectionError::ReadOnly | ConnectionError::Followed { .. } => Kind::ReadOnly,
            ConnectionError::OpaqueHeader => Kind::Input,
            ConnectionError::TooManyPages => Kind::Full,
            ConnectionError::Unreadable(error) => error.kind(),
            ConnectionError::PartOfPage | ConnectionError::Broken => Kind::Internal,
        }
    }

    /// Returns true if another connection caused the error, so that a retry may succeed.
    pub fn is_busy(&self) -> bool {
        matches!(self.kind(), Kind::Busy | Kind::Stale)
    }
}
