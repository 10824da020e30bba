//! What can go wrong, told by what the caller can do about it.

/// The result of everything that may fail in this crate.
pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The call named something that is not there or cannot be: fix the call.
    #[error("{0}")]
    Input(String),
    /// The store could not be read.
    #[error("{0}")]
    Source(String),
    /// The store's newest versions hold what nobody can read; a later one may mend it.
    #[error(
        "the changes of version {version} cannot be read: {reason}. The mirror stays at the version before, and goes on when \
         the source can be read again"
    )]
    Unreadable { version: maniac_base::Version, reason: String },
    /// A statement of ours failed in DuckDB.
    #[error("{message} (in: {statement})")]
    Database { message: String, statement: String },
    /// A mirror's table, by its name in the source, has a key already that a batch brings: it is copied anew.
    #[error("table {table} is not what the mirror has made it: {message}")]
    KeyTaken { table: String, message: String },
    /// Another process took this mirror over, so that going on would apply transactions twice.
    #[error("{0}")]
    Overtaken(String),
    /// What the mirror needs is gone for good.
    #[error("{0}")]
    Gone(String),
    /// The store holds what only a newer version of this extension can read.
    #[error("{0}. The mirror stays as it is until that version reads it")]
    Newer(String),
    /// The store does not keep what follows the version that the mirror shows: its tables are copied anew.
    #[error("{0}")]
    Forgotten(String),
    /// The snapshots are gone that told which version a mirror in a lake shows.
    #[error("{0}")]
    Expired(String),
    /// A value that its column cannot hold, in a mirror that stops there.
    #[error(
        "column {column} of table {table} cannot hold the value {value} of the row {key}: it is not a {wanted}. Repair the \
         row in the source and try again (with CALL maniac_resume where the mirror is attached), or attach with \
         on_mismatch := 'widen' or 'null'"
    )]
    Misfit { table: String, column: String, key: String, value: String, wanted: String },
    /// An expression of a mapping that fails on a row, in a mirror that stops there.
    #[error(
        "{column} of table {table} can't be computed for the row {key}: {reason}. Repair the row in the source and try again \
         (with CALL maniac_resume where the mirror is attached), change the mapping, or attach with on_mismatch := 'null'"
    )]
    Transform { table: String, column: String, key: String, reason: String },
    /// A table can't be shown as its mapping says.
    #[error("the mapping of table {table} doesn't fit: {key}: {message}")]
    Mapping { table: String, key: String, message: String },
    /// A table might reveal a column that a mapping conceals.
    #[error("table {table} is held back: {reason}")]
    HeldBack { table: String, reason: String },
}

impl Error {
    pub fn input(message: impl Into<String>) -> Error {
        Error::Input(message.into())
    }

    /// Whether trying again gives the same: somebody has to do something about the mirror first.
    pub fn is_final(&self) -> bool {
        use Error::{Expired, Gone, Newer, Overtaken};
        matches!(self, Overtaken(_) | Gone(_) | Expired(_) | Newer(_)) || self.is_about_a_value()
    }

    /// Returns the source table that this error stops, if the other tables can continue.
    pub fn stopped_table(&self) -> Option<&str> {
        match self {
            Error::Mapping { table, .. } | Error::HeldBack { table, .. } => Some(table),
            _ => None,
        }
    }

    pub fn is_interrupt(&self) -> bool {
        matches!(self, Error::Database { message, .. } if message.starts_with("INTERRUPT Error"))
    }

    /// Whether the mirror stops at a value, as its policy wants it.
    pub fn is_about_a_value(&self) -> bool {
        matches!(self, Error::Misfit { .. } | Error::Transform { .. })
    }

    /// The same of a statement that has written rows of a table.
    pub fn of_rows(self, table: &str) -> Error {
        match self {
            Error::Database { message, .. } if message.contains("violates primary key constraint") => {
                Error::KeyTaken { table: table.to_string(), message }
            }
            other => other,
        }
    }

    pub fn source(message: impl ToString) -> Error {
        Error::Source(message.to_string())
    }
}
