//! Errors, their messages and their exit codes.

use std::fmt::{self, Display};
use std::io;
use std::process::ExitCode;

use serde_json::json;
use sqlite_maniac::rusqlite::{self, ErrorCode};

pub const INTERRUPTED: u8 = 130;

/// An error with a kind of `docs/errors.md`, or with one of the command's own kinds: `conflict`,
/// `problem`, `sql`, `usage` and `broken pipe`.
pub struct Failure {
    pub kind: String,
    pub message: String,
}

pub type Result<T = ()> = std::result::Result<T, Failure>;

impl Failure {
    pub fn new(kind: &str, message: impl Display) -> Failure {
        Failure { kind: kind.to_owned(), message: message.to_string() }
    }

    /// Splits a message of the form `maniac: KIND: MESSAGE`.
    pub fn from_label(text: &str) -> Option<Failure> {
        let (kind, message) = text.strip_prefix("maniac: ")?.split_once(": ")?;
        Some(Failure::new(kind, message))
    }

    /// Prints the failure, and returns the exit code.
    pub fn report(&self, json: bool) -> ExitCode {
        let code = match self.kind.as_str() {
            // The reader, such as `head`, has all that it wants.
            "broken pipe" => return ExitCode::SUCCESS,
            "usage" => 2,
            "conflict" | "problem" => 3,
            "not found" => 4,
            "busy" | "stale" => 5,
            "interrupted" => INTERRUPTED,
            _ => 1,
        };
        match json {
            true => eprintln!("{}", json!({"error": {"kind": self.kind, "message": self.message}})),
            false => eprintln!("maniac: {self}"),
        }
        ExitCode::from(code)
    }
}

impl Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.kind, self.message)
    }
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Failure {
        let kind = match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy) => "busy",
            Some(ErrorCode::OperationInterrupted) => "interrupted",
            Some(ErrorCode::ReadOnly) => "read only",
            _ => "sql",
        };
        let message = match error {
            // Its own text would repeat the whole script.
            rusqlite::Error::SqlInputError { msg, .. } => msg,
            error => error.to_string(),
        };
        Failure::from_label(&message).unwrap_or_else(|| Failure::new(kind, message))
    }
}

impl From<sqlite_maniac::Error> for Failure {
    fn from(error: sqlite_maniac::Error) -> Failure {
        match error {
            sqlite_maniac::Error::Sqlite(error) => error.into(),
            error => Failure::from_label(&error.to_string()).unwrap_or_else(|| Failure::new("unavailable", error)),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let kind = match error.kind() {
            io::ErrorKind::BrokenPipe => "broken pipe",
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "full",
            io::ErrorKind::NotFound => "not found",
            _ => "unavailable",
        };
        Failure::new(kind, error)
    }
}

/// Returns a function that adds the path to an I/O error.
pub fn at_path(path: &std::path::Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display())).into()
}
