//! The error type of this crate.

use maniac_base::{Kind, PageError, PageNo};

/// The reason why a database could not be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FormatError {
    /// The page source failed to supply a page.
    #[error(transparent)]
    Page(#[from] PageError),

    /// A page violates SQLite's file format.
    #[error("page {page}, offset {offset}: {what}")]
    Malformed {
        /// The page number.
        page: PageNo,
        /// The byte offset from the start of the page.
        offset: usize,
        /// A description of the problem.
        what: &'static str,
    },

    /// A table's entry in `sqlite_schema` is invalid.
    #[error("table {table}: {reason}")]
    Schema {
        /// The table name.
        table: String,
        /// A description of the problem.
        reason: String,
    },
}

impl FormatError {
    /// Returns the error's category.
    pub fn kind(&self) -> Kind {
        match self {
            FormatError::Page(error) => error.kind(),
            FormatError::Malformed { .. } | FormatError::Schema { .. } => Kind::Corrupt,
        }
    }

    /// Creates a [`FormatError::Malformed`].
    pub fn malformed(page: PageNo, offset: usize, what: &'static str) -> Self {
        FormatError::Malformed { page, offset, what }
    }
}
