//! The error type of this crate.

use maniac_base::{Kind, PageError, PageErrorKind};
use maniac_sqlite_format::FormatError;

/// The reason why two snapshots could not be compared.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DiffError {
    /// The older snapshot can't be read.
    #[error("before the change: {0}")]
    Old(FormatError),

    /// The newer snapshot can't be read.
    #[error("after the change: {0}")]
    New(FormatError),

    /// The old snapshot is not the tracker's current snapshot.
    #[error("the older snapshot has {found} pages, not {expected}")]
    OutOfSync {
        /// The tracker's page count.
        expected: u32,
        /// The snapshot's page count.
        found: u32,
    },

    /// The comparison needs more than the tables or pages that the tracker covers.
    #[error("the snapshots differ outside the tables selected for comparison")]
    BeyondPart,
}

impl DiffError {
    /// Returns the error's category.
    pub fn kind(&self) -> Kind {
        match self {
            DiffError::Old(error) | DiffError::New(error) => error.kind(),
            DiffError::OutOfSync { .. } | DiffError::BeyondPart => Kind::Internal,
        }
    }

    /// Returns true if the database content is invalid, for example after misuse of `PRAGMA
    /// writable_schema`, and false if a page could not be fetched.
    pub fn is_invalid_content(&self) -> bool {
        match self {
            DiffError::Old(error) | DiffError::New(error) => is_invalid_content(error),
            DiffError::OutOfSync { .. } | DiffError::BeyondPart => false,
        }
    }

    /// Returns the message without the prefix that names the snapshot.
    pub fn reason(&self) -> String {
        match self {
            DiffError::Old(error) | DiffError::New(error) => error.to_string(),
            DiffError::OutOfSync { .. } | DiffError::BeyondPart => self.to_string(),
        }
    }
}

/// Returns true if an error comes from the database's content, and not from fetching a page.
pub(crate) fn is_invalid_content(error: &FormatError) -> bool {
    match error {
        // A page beyond the end can only have been named by a corrupt pointer.
        FormatError::Page(PageError { kind, .. }) => *kind == PageErrorKind::OutOfRange,
        FormatError::Malformed { .. } | FormatError::Schema { .. } => true,
    }
}
