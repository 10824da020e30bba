//! The error type of the crate.

/// A failure of a call. [`Error::kind`] classifies it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An SQLite statement failed.
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    /// A DuckDB statement failed.
    #[cfg(feature = "duckdb")]
    #[error(transparent)]
    Duckdb(#[from] duckdb::Error),
    /// An extension or a store cannot be opened. The message has the form `maniac: KIND: REASON`.
    #[error("{0}")]
    Open(String),
}

/// The result of the crate's calls.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Returns the kind as the manual's page on errors names it, such as `busy` or `not found`.
    /// Returns `None` if the error does not come from Maniac.
    pub fn kind(&self) -> Option<String> {
        let message = self.to_string();
        let (_, labelled) = message.split_once("maniac: ")?;
        let (kind, _) = labelled.split_once(": ")?;
        Some(kind.to_owned())
    }
}
