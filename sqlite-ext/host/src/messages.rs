//! Classifies SQLite's errors. No other file of the extension matches the text of their messages.

use maniac_base::Kind;
use rusqlite::{ErrorCode, ffi};

/// The cause of an error that SQLite has no result code for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A table does not exist.
    MissingTable,
    /// The connection lacks the module of a virtual table.
    MissingModule,
    /// The connection lacks a function or a collation.
    MissingFunction,
    /// The connection lacks the tokenizer of a full-text index, or cannot construct it.
    MissingTokenizer,
    /// A foreign key refers to columns that are not a key.
    ForeignKeyMismatch,
    /// A unique key has the value already.
    Duplicate,
    /// A view has no trigger for the operation.
    ReadOnlyView,
    /// The schema has a statement of another dialect, which SQLite reports as corruption.
    UnknownSyntax,
}

impl Cause {
    /// Returns the cause that a message of SQLite names, if it is one of these.
    pub fn of(message: impl ToString) -> Option<Cause> {
        let text = message.to_string();
        if text.starts_with("no such table") {
            Some(Cause::MissingTable)
        } else if text.starts_with("no such module") {
            Some(Cause::MissingModule)
        } else if text.starts_with("no such function") || text.starts_with("no such collation") {
            Some(Cause::MissingFunction)
        } else if text.starts_with("foreign key mismatch") {
            Some(Cause::ForeignKeyMismatch)
        } else if text.starts_with("UNIQUE constraint failed") {
            Some(Cause::Duplicate)
        } else if text.starts_with("cannot modify") {
            Some(Cause::ReadOnlyView)
        } else if text.starts_with("malformed database schema") && !text.contains("rootpage") {
            // A message about a root page is left out, because it means real corruption.
            Some(Cause::UnknownSyntax)
        } else if text.contains("tokenizer") {
            Some(Cause::MissingTokenizer)
        } else {
            None
        }
    }
}

/// Returns true if a message quotes SQLite's error for a missing function, collation or module.
pub fn needs_extension(message: &str) -> bool {
    [
        "no such collation",
        "no such function",
        "no such module",
        "unknown function",
    ]
    .iter()
    .any(|words| message.contains(words))
}

/// Returns the reason if the message of an ALTER TABLE blames the object of this type and name.
pub fn error_in_object<'m>(message: &'m str, kind: &str, name: &str) -> Option<&'m str> {
    let rest = message.strip_prefix(&format!("error in {kind} {name}"))?;
    rest.strip_prefix(": ")
        .or(rest.strip_prefix(" after rename: "))
}

/// Returns true if a statement names a column that does not exist.
pub fn is_missing_column(error: &rusqlite::Error) -> bool {
    error.to_string().starts_with("no such column")
}

/// Returns true if the error is a constraint violation.
pub fn is_constraint(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation)
}

/// Returns true if SQLite rejected a statement for its text or a constraint, rather than for an I/O
/// or locking problem.
/// The low byte of an extended result code is its primary code.
pub fn is_refusal(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|error| {
        matches!(
            error.extended_code & 0xff,
            ffi::SQLITE_ERROR | ffi::SQLITE_CONSTRAINT
        )
    })
}

/// Returns the kind of an error from its extended result code, or else from its primary one.
pub(crate) fn kind_of(error: &ffi::Error) -> Kind {
    match (error.extended_code, error.extended_code & 0xff) {
        (ffi::SQLITE_BUSY_SNAPSHOT, _) => Kind::Stale,
        (ffi::SQLITE_IOERR_DATA, _) | (_, ffi::SQLITE_CORRUPT) => Kind::Corrupt,
        (_, ffi::SQLITE_BUSY | ffi::SQLITE_LOCKED) => Kind::Busy,
        (_, ffi::SQLITE_INTERRUPT) => Kind::Interrupted,
        (_, ffi::SQLITE_CANTOPEN) => Kind::NotFound,
        (_, ffi::SQLITE_READONLY) => Kind::ReadOnly,
        (_, ffi::SQLITE_IOERR | ffi::SQLITE_NOMEM) => Kind::Unavailable,
        (_, ffi::SQLITE_FULL) => Kind::Full,
        _ => Kind::Input,
    }
}
