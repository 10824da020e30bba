//! Error kinds, and their result codes in each host.

/// Classifies every error by what the caller can do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Another writer holds the lock.
    Busy,
    /// The transaction is based on an outdated version.
    Stale,
    /// The commit is in doubt: it may or may not have taken effect.
    Undecided,
    /// The call was cancelled.
    Interrupted,
    /// An argument or setting is invalid.
    Input,
    /// A store was used after a fork.
    Misuse,
    /// The path, branch or version does not exist or cannot be opened.
    NotFound,
    /// The name is already in use.
    Exists,
    /// The store cannot be written.
    ReadOnly,
    /// Stored data is corrupt.
    Corrupt,
    /// The store needs another version of Maniac.
    NewerFormat,
    /// An I/O operation failed.
    Unavailable,
    /// The disk is full.
    Full,
    /// Maniac has a bug.
    Internal,
}

/// One row of the table in `docs/reference/errors.md`.
#[derive(Debug)]
pub struct Codes {
    /// The kind that the row describes.
    pub kind: Kind,
    /// The name that users see.
    pub name: &'static str,
    /// Advice for the user.
    pub what_to_do: &'static str,
    /// SQLite's result code, by name and number.
    pub sqlite: (&'static str, i32),
    /// The C library's `maniac_status`, by name and number.
    pub c: (&'static str, i32),
}

/// The codes of all kinds, indexed by `Kind as usize`.
pub const CODES: [Codes; 14] = [
    Codes {
        kind: Kind::Busy,
        name: "busy",
        what_to_do: "another writer has locked the branch, or a wait has timed out: try again later, or wait \
                     longer, as with `PRAGMA busy_timeout`",
        sqlite: ("SQLITE_BUSY", 5),
        c: ("MANIAC_RETRY", 9),
    },
    Codes {
        kind: Kind::Stale,
        name: "stale",
        what_to_do: "the transaction builds on an older version: roll back, and run it again",
        sqlite: ("SQLITE_BUSY_SNAPSHOT", 517),
        c: ("MANIAC_RETRY", 9),
    },
    Codes {
        kind: Kind::Undecided,
        name: "undecided",
        what_to_do: "the outcome of the commit is unknown: check whether it took effect before you retry",
        sqlite: ("SQLITE_IOERR", 10),
        c: ("MANIAC_IO", 5),
    },
    Codes {
        kind: Kind::Interrupted,
        name: "interrupted",
        what_to_do: "the call was cancelled: run it again if you still need it",
        sqlite: ("SQLITE_INTERRUPT", 9),
        c: ("MANIAC_RETRY", 9),
    },
    Codes {
        kind: Kind::Input,
        name: "input",
        what_to_do: "correct the call: the message says what is invalid",
        sqlite: ("SQLITE_ERROR", 1),
        c: ("MANIAC_MISUSE", 3),
    },
    Codes {
        kind: Kind::Misuse,
        name: "misuse",
        what_to_do: "open the store again: it was opened before this process forked",
        sqlite: ("SQLITE_MISUSE", 21),
        c: ("MANIAC_MISUSE", 3),
    },
    Codes {
        kind: Kind::NotFound,
        name: "not found",
        what_to_do: "check the path, branch or version: it does not exist, or cannot be opened",
        sqlite: ("SQLITE_CANTOPEN", 14),
        c: ("MANIAC_NOT_FOUND", 4),
    },
    Codes {
        kind: Kind::Exists,
        name: "exists",
        what_to_do: "choose another name, or remove the existing object",
        sqlite: ("SQLITE_ERROR", 1),
        c: ("MANIAC_MISUSE", 3),
    },
    Codes {
        kind: Kind::ReadOnly,
        name: "read only",
        what_to_do: "open the store for writing, or obtain write permission",
        sqlite: ("SQLITE_READONLY", 8),
        c: ("MANIAC_MISUSE", 3),
    },
    Codes {
        kind: Kind::Corrupt,
        name: "corrupt",
        what_to_do: "the stored data is corrupt: restore a backup",
        sqlite: ("SQLITE_IOERR_DATA", 8202),
        c: ("MANIAC_CORRUPT", 6),
    },
    Codes {
        kind: Kind::NewerFormat,
        name: "newer format",
        what_to_do: "use the version of Maniac that wrote the store, or has it open",
        sqlite: ("SQLITE_CANTOPEN", 14),
        c: ("MANIAC_NEWER_FORMAT", 8),
    },
    Codes {
        kind: Kind::Unavailable,
        name: "unavailable",
        what_to_do: "an I/O operation failed: check the disk or the network, and try again",
        sqlite: ("SQLITE_IOERR", 10),
        c: ("MANIAC_IO", 5),
    },
    Codes {
        kind: Kind::Full,
        name: "full",
        what_to_do: "free some disk space, and try again",
        sqlite: ("SQLITE_FULL", 13),
        c: ("MANIAC_IO", 5),
    },
    Codes {
        kind: Kind::Internal,
        name: "internal",
        what_to_do: "report it: this is a bug in Maniac",
        sqlite: ("SQLITE_INTERNAL", 2),
        c: ("MANIAC_INTERNAL", 7),
    },
];

impl Kind {
    /// Returns the name and result codes of this kind.
    pub fn codes(self) -> &'static Codes {
        &CODES[self as usize]
    }

    /// Returns the message as SQL users see it: `maniac: KIND: MESSAGE`.
    pub fn label(self, message: impl std::fmt::Display) -> String {
        format!("maniac: {}: {message}", self.codes().name)
    }

    /// Splits the result of [`Kind::label`] into kind and message. Returns `None` for other text.
    pub fn split_label(text: &str) -> Option<(Kind, &str)> {
        let (name, message) = text.strip_prefix("maniac: ")?.split_once(": ")?;
        CODES
            .iter()
            .find(|codes| codes.name == name)
            .map(|codes| (codes.kind, message))
    }

    /// Classifies an operating system error.
    pub fn of_io(error: &std::io::Error) -> Kind {
        use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied, StorageFull};
        match error.kind() {
            StorageFull => Kind::Full,
            // SQLite's own VFS also reports these as `SQLITE_CANTOPEN`.
            NotFound | NotADirectory | PermissionDenied => Kind::NotFound,
            _ => Kind::Unavailable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CODES;

    #[test]
    fn each_kind_has_its_line() {
        for (n, codes) in CODES.iter().enumerate() {
            assert_eq!(codes.kind as usize, n, "{}", codes.name);
        }
    }

    #[test]
    fn the_documented_table_is_this_one() {
        let page = std::fs::read_to_string(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/reference/errors.md"
        ))
        .unwrap();
        let rows: Vec<&str> = page
            .lines()
            .filter(|line| line.starts_with("| ") && !line.starts_with("| kind"))
            .collect();
        let expected = CODES.iter().map(|codes| {
            let (sqlite, number) = codes.sqlite;
            let (c, _) = codes.c;
            format!(
                "| {} | {} | `{sqlite}` ({number}) | `{c}` |",
                codes.name, codes.what_to_do
            )
        });
        assert_eq!(rows, expected.collect::<Vec<_>>());
    }
}
