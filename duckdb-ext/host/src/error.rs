//! Classifies DuckDB's errors. No other code decides anything by their text.
//!
//! The C API reports only a message when preparing a statement or running one of its tasks fails.

use maniac_base::{Kind, redact};
use maniac_model::error::{DatabaseCause, Error, ErrorClass};

/// Returns the classified error for a `message` of DuckDB about `statement`. Every message of
/// DuckDB and its extensions enters here, and loses its passwords and keys.
pub fn database_error(message: &str, statement: &str) -> Error {
    // The statement may have failed in one of our own functions, whose messages have the label
    // `maniac: KIND: `. The kind is then kept, and the label is removed.
    let labelled = message
        .split_once(" Error: ")
        .and_then(|(prefix, detail)| Some((prefix, Kind::split_label(detail)?)));
    let (class, message) = match labelled {
        Some((prefix, (kind, detail))) => (
            ErrorClass::Extension(kind),
            format!("{prefix} Error: {detail}"),
        ),
        None => (class(message), message.to_string()),
    };
    Error::Database {
        class,
        cause: cause(&message),
        message: redact(&message),
        statement: redact(statement),
    }
}

/// Returns the error for the extension's own misuse of DuckDB.
pub(crate) fn internal_error(message: String, statement: &str) -> Error {
    Error::Database {
        class: ErrorClass::Internal,
        cause: None,
        message,
        statement: statement.to_string(),
    }
}

/// Returns true if a message says that DuckDB has reached its memory limit.
pub fn is_out_of_memory(message: &str) -> bool {
    // The message of an appender lacks the class, so it is recognized by its words.
    let of_appender = |detail: &str| {
        ["could not allocate", "failed to allocate", "failed to pin"]
            .iter()
            .any(|start| detail.starts_with(start))
    };
    message.starts_with("Out of Memory Error")
        || message
            .strip_prefix("Failed to append: ")
            .is_some_and(of_appender)
}

/// Returns true if a message says that object storage has refused a request's credentials. S3
/// answers an expired token with 400, and the answer to a HEAD request has no body that says so.
pub fn is_refused_by_storage(message: &str) -> bool {
    ["(HTTP 400", "(HTTP 401", "(HTTP 403"]
        .iter()
        .any(|status| message.contains(status))
}

/// Returns an error's message for a client. It omits DuckDB's quotation of the statement, which may
/// contain a secret, and the class that DuckDB gives to the failures of our own functions.
pub fn without_statement(error: &Error) -> String {
    let Error::Database { message, .. } = error else {
        return error.to_string();
    };
    // DuckDB's quotation of the statement begins with a line such as `LINE 1: SELECT`.
    let message = message.split("\nLINE ").next().unwrap_or_default();
    message
        .trim()
        .trim_start_matches("Invalid Input Error: ")
        .into()
}

/// Returns the first paragraph of DuckDB's message on one line, without the class.
pub fn without_class(error: &Error) -> String {
    let Error::Database { message, .. } = error else {
        return error.to_string();
    };
    detail(message)
        .lines()
        .take_while(|line| !line.trim().is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns a message without its leading class, such as `Binder Error: `.
fn detail(message: &str) -> &str {
    message
        .split_once("Error: ")
        .map_or(message, |(_, detail)| detail)
}

/// Returns the class that a message names before the word `Error`.
fn class(message: &str) -> ErrorClass {
    match message.split_once(" Error").map_or("", |(class, _)| class) {
        "INTERRUPT" => ErrorClass::Interrupt,
        "IO" | "HTTP" => ErrorClass::Io,
        "TransactionContext" => ErrorClass::Transaction,
        "FATAL" => ErrorClass::Fatal,
        "INTERNAL" => ErrorClass::Internal,
        _ if is_out_of_memory(message) => ErrorClass::OutOfMemory,
        _ => ErrorClass::Other,
    }
}

/// The words with which DuckDB, SQLite and PostgreSQL reject the second of two commits to a lake.
const LOST_COMMITS: [&str; 6] = [
    "Duplicate key \"snapshot_id",
    "UNIQUE constraint",
    "Conflict on",
    "ducklake_snapshot_pkey",
    "could not serialize",
    // SQLite refuses to write in a transaction that began before another one committed.
    "into DuckLake: database is locked",
];

/// Recognizes the failures to which a caller reacts specifically. Returns `None` for all others.
fn cause(message: &str) -> Option<DatabaseCause> {
    let has = |phrase| message.contains(phrase);
    let column = detail(message)
        .strip_prefix("Referenced column \"")
        .and_then(|rest| rest.split_once("\" not found"));
    // The first three messages quote arbitrary text (a statement, an earlier error, and a key),
    // which may contain the other phrases. They are therefore tested first.
    Some(if let Some((column, _)) = column {
        DatabaseCause::MissingColumn(column.to_string())
    } else if has("has been invalidated") && !message.starts_with("Constraint Error") {
        DatabaseCause::Invalidated
    } else if has("maximum retry count of 0 ") && LOST_COMMITS.into_iter().any(has) {
        // DuckLake's own retries are turned off for a mirror, so a commit that has lost to another
        // client's reports a retry count of 0.
        DatabaseCause::SnapshotTaken
    } else if has("violates primary key constraint") {
        DatabaseCause::DuplicateKey
    } else if has(": database is locked") {
        DatabaseCause::CatalogLocked
    } else if has("Cannot CHECKPOINT") {
        DatabaseCause::CheckpointBlocked
    } else if has("has been locked") {
        DatabaseCause::ConfigurationLocked
    } else if has("does not exist") {
        DatabaseCause::MissingObject
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_our_own_function_keeps_its_kind() {
        let error = database_error("Invalid Input Error: maniac: corrupt: page 7", "");

        assert_eq!(error.kind(), Kind::Corrupt);
        assert_eq!(error.summary(), "Invalid Input Error: page 7");
    }

    #[test]
    fn only_the_prefix_decides_the_class() {
        for message in [
            "IO Error: x",
            "HTTP Error: 503",
            "INTERRUPT Error: Interrupted!",
            "TransactionContext Error: Conflict",
        ] {
            assert!(database_error(message, "").is_transient(), "{message}");
        }
        for message in [
            "Out of Memory Error: x",
            "Conversion Error: 'IO Error' is no INT",
            "",
        ] {
            assert!(!database_error(message, "").is_transient(), "{message}");
        }
    }

    #[test]
    fn messages_lose_their_statement_and_their_class() {
        for (message, for_client, plain) in [
            (
                "Binder Error: a\nb\n\nLINE 1: SELECT c",
                "Binder Error: a\nb",
                "a b",
            ),
            ("Invalid Input Error: maniac: input: a", "a", "a"),
        ] {
            let error = database_error(message, "SELECT c");

            assert_eq!(without_statement(&error), for_client);
            assert_eq!(without_class(&error), plain);
        }
    }

    #[test]
    fn causes_are_recognized() {
        use DatabaseCause::*;
        for (message, expected) in [
            (
                "Constraint Error: Duplicate key \"k: has been invalidated\" violates primary key constraint.",
                DuplicateKey,
            ),
            (
                "FATAL Error: database has been invalidated. Original error: violates primary key constraint",
                Invalidated,
            ),
            (
                "TransactionContext Error: Cannot CHECKPOINT: there are other write transactions",
                CheckpointBlocked,
            ),
            (
                "Invalid Input Error: the configuration has been locked",
                ConfigurationLocked,
            ),
            (
                "Exceeded the maximum retry count of 0 set: Duplicate key \"snapshot_id: 6\"",
                SnapshotTaken,
            ),
            ("Invalid Error: database is locked", CatalogLocked),
            (
                "Catalog Error: Table with name t does not exist!",
                MissingObject,
            ),
            (
                "Binder Error: Referenced column \"a b\" not found in FROM clause!",
                MissingColumn("a b".into()),
            ),
        ] {
            assert_eq!(cause(message), Some(expected), "{message}");
        }
        assert_eq!(
            cause("Exceeded the maximum retry count of 0 set: server closed the connection"),
            None
        );
        assert_eq!(cause("Parser Error: syntax error"), None);
    }
}
