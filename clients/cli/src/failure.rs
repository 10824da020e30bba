//! Errors, their messages and their exit codes.

use std::fmt::{self, Display};
use std::io;
use std::process::ExitCode;

use maniac_base::{CODES, Kind};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sqlite_maniac::rusqlite::{self, ErrorCode};

/// The exit code after an interrupt, as shells report it for SIGINT.
pub(crate) const INTERRUPTED: u8 = 130;

/// A kind of `docs/reference/errors.md`, or one of the command's own.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(from = "String", into = "String")]
pub enum FailureKind {
    Shared(Kind),
    Conflict,
    Problem,
    Sql,
    Usage,
    BrokenPipe,
}

impl FailureKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Shared(kind) => kind.codes().name,
            Self::Conflict => "conflict",
            Self::Problem => "problem",
            Self::Sql => "sql",
            Self::Usage => "usage",
            Self::BrokenPipe => "broken pipe",
        }
    }

    pub fn exit_code(self) -> u8 {
        match self {
            // The reader, such as `head`, has all that it wants, so this is no failure.
            Self::BrokenPipe => 0,
            Self::Usage => 2,
            Self::Conflict | Self::Problem => 3,
            Self::Shared(Kind::NotFound) => 4,
            Self::Shared(Kind::Busy | Kind::Stale) => 5,
            Self::Shared(Kind::Interrupted) => INTERRUPTED,
            Self::Shared(_) | Self::Sql => 1,
        }
    }
}

/// Parses the name by which the monitor or another process has recorded a kind.
impl From<String> for FailureKind {
    fn from(name: String) -> FailureKind {
        let mut kinds = CODES.iter().map(|codes| codes.kind.into()).chain([
            Self::Conflict,
            Self::Problem,
            Self::Usage,
        ]);
        kinds.find(|kind| kind.name() == name).unwrap_or(Self::Sql)
    }
}

impl From<FailureKind> for String {
    fn from(kind: FailureKind) -> String {
        kind.name().to_owned()
    }
}

impl From<Kind> for FailureKind {
    fn from(kind: Kind) -> FailureKind {
        FailureKind::Shared(kind)
    }
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Failure {
    pub kind: FailureKind,
    pub message: String,
}

pub(crate) type Result<T = ()> = std::result::Result<T, Failure>;

impl Failure {
    pub fn new(kind: impl Into<FailureKind>, message: impl Display) -> Failure {
        Failure {
            kind: kind.into(),
            message: message.to_string(),
        }
    }

    pub fn is(&self, kind: Kind) -> bool {
        self.kind == kind.into()
    }

    /// Splits a message of the form `maniac: KIND: MESSAGE`.
    pub fn from_label(text: &str) -> Option<Failure> {
        Kind::split_label(text).map(|(kind, message)| Failure::new(kind, message))
    }

    /// Prints the failure, and returns the exit code.
    pub fn report(&self, json: bool) -> ExitCode {
        if self.kind != FailureKind::BrokenPipe {
            if json {
                let error = json!({"error": {"kind": self.kind.name(), "message": self.message}});
                eprintln!("{error}");
            } else {
                eprintln!("maniac: {self}");
            }
        }
        ExitCode::from(self.kind.exit_code())
    }
}

impl Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.kind.name(), self.message)
    }
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Failure {
        let kind = match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy) => Kind::Busy.into(),
            Some(ErrorCode::OperationInterrupted) => Kind::Interrupted.into(),
            Some(ErrorCode::ReadOnly) => Kind::ReadOnly.into(),
            _ => FailureKind::Sql,
        };
        let message = match error {
            // Its own text would repeat the whole script, so take only SQLite's message.
            rusqlite::Error::SqlInputError { msg, .. } => msg,
            error => error.to_string(),
        };
        // A message of Maniac's own names its kind, which is more specific than SQLite's code.
        Failure::from_label(&message).unwrap_or_else(|| Failure::new(kind, message))
    }
}

impl From<sqlite_maniac::Error> for Failure {
    fn from(error: sqlite_maniac::Error) -> Failure {
        match error {
            sqlite_maniac::Error::Sqlite(error) => error.into(),
            error => Failure::from_label(&error.to_string())
                .unwrap_or_else(|| Failure::new(Kind::Unavailable, error)),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let kind = match error.kind() {
            io::ErrorKind::BrokenPipe => FailureKind::BrokenPipe,
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Kind::Full.into(),
            io::ErrorKind::NotFound => Kind::NotFound.into(),
            _ => Kind::Unavailable.into(),
        };
        Failure::new(kind, error)
    }
}

/// Returns a function that adds the path to an I/O error.
pub(crate) fn at_path(path: &std::path::Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display())).into()
}
