//! The crate's error type.

pub(crate) type Result<T, E = RouterError> = std::result::Result<T, E>;

/// An error in routing a query. A mirror's failure is none, because SQLite then answers.
#[derive(Debug, thiserror::Error)]
pub enum RouterError {
    /// The query is invalid, or was interrupted.
    #[error(transparent)]
    Sql(#[from] rusqlite::Error),
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] maniac_sqlite_host::HostError),
}
