//! The crate's error type.

use std::fmt::Display;

use maniac_base::Kind;

use crate::messages::kind_of;

pub(crate) type Result<T> = std::result::Result<T, HostError>;

/// The failure of a statement, or of the store below it.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct HostError {
    /// The category, from which the extension derives its result code.
    pub kind: Kind,
    /// The message, without the label of its kind.
    pub message: String,
}

impl HostError {
    /// Prepends what was being done to the message.
    pub fn context(self, context: impl Display) -> HostError {
        HostError {
            message: format!("{context}: {}", self.message),
            ..self
        }
    }
}

impl From<rusqlite::Error> for HostError {
    fn from(error: rusqlite::Error) -> HostError {
        // An error of the extension that has passed through SQLite has its kind in its message.
        let text = error.to_string();
        let (kind, message) = match Kind::split_label(&text) {
            Some(labelled) => labelled,
            // Any other error is classified by its result code, if it has one.
            None => (
                error.sqlite_error().map_or(Kind::Input, kind_of),
                text.as_str(),
            ),
        };
        HostError {
            kind,
            message: message.to_owned(),
        }
    }
}

impl From<maniac_changeset::ChangesetError> for HostError {
    fn from(error: maniac_changeset::ChangesetError) -> HostError {
        HostError {
            kind: Kind::Input,
            message: error.to_string(),
        }
    }
}

macro_rules! convert_with_kind {
    ($($source:ty),*) => {$(
        impl From<$source> for HostError {
            fn from(error: $source) -> HostError {
                HostError { kind: error.kind(), message: error.to_string() }
            }
        }
    )*};
}

convert_with_kind!(
    maniac_connection::ConnectionError,
    maniac_history::HistoryError,
    maniac_sqlite_format::FormatError,
    maniac_store::StoreError
);
