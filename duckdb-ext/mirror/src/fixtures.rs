//! Builds commits and errors for unit tests.

use maniac_base::Version;
use maniac_model::error::{Error, ErrorClass};
use maniac_model::source::Commit;

/// Returns one commit per letter, numbered from 1. An `s` changes the schema.
pub(crate) fn commits(kinds: &str) -> Vec<Commit> {
    let commit = |(kind, version)| Commit {
        schema: (kind == 's').then(Vec::new),
        ..Commit::empty(Version(version), 0)
    };
    kinds.chars().zip(1..).map(commit).collect()
}

pub(crate) fn database_error() -> Error {
    of_class(ErrorClass::Other)
}

pub(crate) fn interrupt_error() -> Error {
    of_class(ErrorClass::Interrupt)
}

pub(crate) fn mismatch_error() -> Error {
    let [table, column, key, value, wanted] = ["t", "c", "1", "'x'", "BIGINT"].map(String::from);
    Error::TypeMismatch {
        table,
        column,
        key,
        value,
        wanted,
    }
}

pub(crate) fn of_class(class: ErrorClass) -> Error {
    Error::Database {
        class,
        cause: None,
        message: String::new(),
        statement: String::new(),
    }
}
