//! The error type of the DuckDB extension.

use maniac_base::Kind;

/// The result type of the DuckDB extension's crates.
pub type Result<T> = std::result::Result<T, Error>;

/// A failure of a mirror or a SQL function. Messages may contain row values: log [`Error::kind`].
#[derive(Debug, thiserror::Error)]
#[allow(
    missing_docs,
    reason = "the message of each variant explains its fields"
)]
pub enum Error {
    /// An argument or a setting is invalid.
    #[error("{0}")]
    Input(String),
    /// The store could not be read, or another operation outside DuckDB failed.
    #[error("{message}")]
    Source { kind: Kind, message: String },
    /// The changes of a version cannot be decoded. A later version may be readable again.
    #[error(
        "the changes of version {version} cannot be read: {reason}. The mirror stays at the previous version, and resumes when \
         the source can be read again"
    )]
    Unreadable {
        version: maniac_base::Version,
        reason: String,
    },
    /// One of the extension's statements failed in DuckDB.
    #[error("{message} (in: {statement})")]
    Database {
        class: ErrorClass,
        cause: Option<DatabaseCause>,
        message: String,
        statement: String,
    },
    /// A batch inserts a key that the mirror of this source table already has. The table is
    /// reloaded.
    #[error("table {table} has drifted from its source: {message}")]
    DuplicateKey { table: String, message: String },
    /// Another process has taken over the mirror. Continuing would apply transactions twice.
    #[error("{0}")]
    Fenced(String),
    /// The mirror's branch or state has been dropped.
    #[error("{0}")]
    Gone(String),
    /// The store has a format that only a newer version of this extension can read.
    #[error("{0}. The mirror stays as it is until that version reads it")]
    NewerFormat(String),
    /// The store no longer retains a required version. A mirror then reloads its tables.
    #[error("{0}")]
    HistoryPruned(String),
    /// The lake snapshots that recorded the mirror's version have expired.
    #[error("{0}")]
    Expired(String),
    /// Other writers of a lake have committed before each attempt at a transaction. The transaction
    /// has been rolled back.
    #[error("{0}")]
    Starved(String),
    /// A hot tier has rolled a transaction back, in order to reload a table from its lake as soon
    /// as the lake has this version.
    #[error("the lake does not have version {0} yet")]
    LakeBehind(maniac_base::Version),
    /// A value does not fit its column, and `on_mismatch` says to stop.
    #[error(
        "column {column} of table {table} cannot hold the value {value} of the row {key}: it is not a {wanted}. Repair the \
         row in the source and try again (with CALL maniac_resume where the mirror is attached), or attach with \
         on_mismatch := 'widen' or 'null'"
    )]
    TypeMismatch {
        table: String,
        column: String,
        key: String,
        value: String,
        wanted: String,
    },
    /// An expression of a mapping fails on a row, and `on_mismatch` says to stop.
    #[error(
        "{column} of table {table} can't be computed for the row {key}: {reason}. Repair the row in the source and try again \
         (with CALL maniac_resume where the mirror is attached), change the mapping, or attach with on_mismatch := 'null'"
    )]
    Transform {
        table: String,
        column: String,
        key: String,
        reason: String,
    },
    /// A row cannot be mirrored, and stops its source table. `problem` and `remedy` have no values.
    #[error(
        "table {table} cannot take the row {key}: {problem}{}. {remedy}",
        shown(value)
    )]
    Row {
        table: String,
        key: String,
        problem: String,
        value: Option<String>,
        remedy: &'static str,
    },
    /// A mapping is invalid for its table. `key` names the setting at fault.
    #[error("the mapping of table {table} doesn't fit: {key}: {message}")]
    Mapping {
        table: String,
        key: String,
        message: String,
    },
    /// A table might reveal a column that a mapping conceals.
    #[error("table {table} is held back: {reason}")]
    HeldBack { table: String, reason: String },
}

fn shown(value: &Option<String>) -> String {
    match value {
        Some(value) => format!(" ({value})"),
        None => String::new(),
    }
}

/// The class of a DuckDB error, as far as the extension distinguishes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The statement was interrupted.
    Interrupt,
    /// A file or an HTTP request failed.
    Io,
    /// The transaction conflicted with another one, or could not commit.
    Transaction,
    /// DuckDB reached its memory limit.
    OutOfMemory,
    /// The database must be reopened.
    Fatal,
    /// DuckDB or the extension has a bug.
    Internal,
    /// A function of this extension failed inside the statement.
    Extension(Kind),
    /// DuckDB rejected the statement or a value.
    Other,
}

/// A specific DuckDB failure that some caller handles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatabaseCause {
    /// An earlier fatal error has invalidated the database.
    Invalidated,
    /// A row violates a primary key.
    DuplicateKey,
    /// Another transaction prevents a checkpoint.
    CheckpointBlocked,
    /// `lock_configuration` forbids changing a setting.
    ConfigurationLocked,
    /// A commit to a lake failed because another client committed first. It can be repeated at
    /// once.
    SnapshotTaken,
    /// Another writer of a catalog in SQLite has prevented a write that is not a lake's commit.
    CatalogLocked,
    /// A transaction was rolled back because DuckLake reloaded its schema. It can be repeated at
    /// once.
    SchemaReloaded,
    /// A table, schema or other catalog entry does not exist.
    MissingObject,
    /// An expression refers to this column, which does not exist.
    MissingColumn(String),
}

impl Error {
    /// Describes the error for a log, which must not contain the values of rows.
    pub fn without_values(&self) -> String {
        match self {
            // These messages contain no values of rows, so they are logged in full.
            Error::Fenced(_)
            | Error::Gone(_)
            | Error::NewerFormat(_)
            | Error::HistoryPruned(_)
            | Error::Expired(_)
            | Error::Starved(_) => self.to_string(),
            Error::TypeMismatch {
                table,
                column,
                wanted,
                ..
            } => format!(
                "a value in column {column} of table {table} is not a {wanted}: repair it, or change on_mismatch"
            ),
            Error::Transform { table, column, .. } => {
                format!(
                    "{column} of table {table} cannot be computed for a row: repair it, or change the mapping"
                )
            }
            Error::Row {
                table,
                problem,
                remedy,
                ..
            } => format!(
                "table {table} cannot take a row, which maniac_wait names: {problem}. {remedy}"
            ),
            Error::Database { class, .. } => {
                format!("DuckDB has failed ({class:?}): see maniac_status()")
            }
            _ => format!(
                "an error of the kind '{}': see maniac_status()",
                self.kind().codes().name
            ),
        }
    }

    /// Returns an [`Error::Input`].
    pub fn input(message: impl Into<String>) -> Error {
        Error::Input(message.into())
    }

    /// Returns the error for a table, view or file that an argument names and that does not exist.
    pub fn not_found(message: impl ToString) -> Error {
        Error::with_kind(Kind::NotFound, message)
    }

    /// Returns true if retrying is useless until the user intervenes.
    pub fn is_final(&self) -> bool {
        use Error::{Expired, Fenced, Gone, NewerFormat};
        matches!(self, Fenced(_) | Gone(_) | Expired(_) | NewerFormat(_)) || self.is_value_error()
    }

    /// Returns the source table that this error stops, if the other tables can continue.
    pub fn stopped_table(&self) -> Option<&str> {
        match self {
            Error::Mapping { table, .. }
            | Error::HeldBack { table, .. }
            | Error::Row { table, .. } => Some(table),
            _ => None,
        }
    }

    /// Returns true if DuckDB's statement was interrupted.
    pub fn is_interrupt(&self) -> bool {
        matches!(
            self,
            Error::Database {
                class: ErrorClass::Interrupt,
                ..
            }
        )
    }

    /// Returns true if the `on_mismatch` policy has stopped the mirror at a value.
    pub fn is_value_error(&self) -> bool {
        matches!(self, Error::TypeMismatch { .. } | Error::Transform { .. })
    }

    /// Turns a primary key violation while writing `table` into [`Error::DuplicateKey`].
    pub fn of_rows(self, table: &str) -> Error {
        match self {
            Error::Database {
                cause: Some(DatabaseCause::DuplicateKey),
                message,
                ..
            } => Error::DuplicateKey {
                table: table.to_string(),
                message,
            },
            other => other,
        }
    }

    /// Returns an [`Error::Source`] for a failure that should not happen.
    pub fn source(message: impl ToString) -> Error {
        Error::with_kind(Kind::Internal, message)
    }

    /// Returns an [`Error::Source`] that keeps the kind of a store's error.
    pub fn with_kind(kind: Kind, message: impl ToString) -> Error {
        Error::Source {
            kind,
            message: message.to_string(),
        }
    }

    /// Returns the kind, which says what the user can do about the error.
    pub fn kind(&self) -> Kind {
        match self {
            Error::Source { kind, .. } => *kind,
            Error::Input(_)
            | Error::TypeMismatch { .. }
            | Error::Transform { .. }
            | Error::Row { .. }
            | Error::Mapping { .. }
            | Error::HeldBack { .. } => Kind::Input,
            Error::Unreadable { .. } | Error::DuplicateKey { .. } => Kind::Corrupt,
            Error::Fenced(_) => Kind::Stale,
            Error::Starved(_) | Error::LakeBehind(_) => Kind::Busy,
            Error::Gone(_) | Error::HistoryPruned(_) | Error::Expired(_) => Kind::NotFound,
            Error::NewerFormat(_) => Kind::NewerFormat,
            Error::Database { class, cause, .. } => match (class, cause) {
                (ErrorClass::Extension(kind), _) => *kind,
                (ErrorClass::Interrupt, _) => Kind::Interrupted,
                (ErrorClass::Transaction, _) => Kind::Busy,
                (ErrorClass::Io | ErrorClass::OutOfMemory | ErrorClass::Fatal, _)
                | (_, Some(DatabaseCause::Invalidated)) => Kind::Unavailable,
                (ErrorClass::Internal, _) => Kind::Internal,
                (_, Some(DatabaseCause::MissingObject)) => Kind::NotFound,
                (ErrorClass::Other, _) => Kind::Input,
            },
        }
    }

    /// Returns the cause of a DuckDB error, if it is a known one.
    pub fn database_cause(&self) -> Option<&DatabaseCause> {
        match self {
            Error::Database { cause, .. } => cause.as_ref(),
            _ => None,
        }
    }

    /// Returns true if DuckDB failed for a reason outside the statement, so a retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Error::Database {
                class: ErrorClass::Interrupt | ErrorClass::Io | ErrorClass::Transaction,
                ..
            }
        )
    }

    /// Returns the message. For a DuckDB error, returns its first line without the statement.
    pub fn summary(&self) -> String {
        match self {
            Error::Database { message, .. } => {
                message.lines().next().unwrap_or_default().to_string()
            }
            error => error.to_string(),
        }
    }
}
