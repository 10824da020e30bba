//! The crate's error type.

use maniac_base::{Kind, Version};
use maniac_changeset::ChangesetError;
use maniac_diff::DiffError;
use maniac_sqlite_format::FormatError;
use maniac_store::StoreError;

/// An error in reading or comparing versions of a store.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the fields")]
pub enum HistoryError {
    /// The store could not supply a version or an entry.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A changeset is malformed.
    #[error("version {version}: {source}")]
    Changeset {
        version: Version,
        source: ChangesetError,
    },
    /// A schema or a b-tree is unreadable.
    #[error("the schema at version {version} cannot be read: {source}")]
    Schema {
        version: Version,
        source: FormatError,
    },
    /// Two snapshots could not be compared.
    #[error("the changes of version {version} cannot be derived: {source}")]
    Diff { version: Version, source: DiffError },
    /// The name that a consumer has opened now means another branch, or none.
    #[error("the branch {was} has been renamed to {now}")]
    Renamed { was: String, now: String },
    /// A range of versions ends before it starts.
    #[error("the range {from} to {to} runs backwards: give the older version first")]
    Backwards { from: Version, to: Version },
    /// An argument names no branch, tag, version or time.
    #[error(
        "\"{asked}\" is not a branch, tag, version or ISO-8601 time; maniac_branches and maniac_tags list the valid names"
    )]
    BadPoint { asked: String },
    /// A text has two meanings.
    #[error(
        "\"{asked}\" is ambiguous: it names a branch, and also a tag, version or time; rename the branch first"
    )]
    AmbiguousPoint { asked: String },
    /// Neither of two compared snapshots has this table.
    #[error(
        "neither version {from} nor version {to} has a table \"{name}\"; maniac_tables lists the tables"
    )]
    NoSuchTable {
        name: String,
        from: Version,
        to: Version,
    },
    /// A snapshot lacks the row that is asked for.
    #[error(
        "version {version} has no such row in a table \"{table}\"; `maniac log --table --key` finds a deleted row"
    )]
    NoSuchRow { table: String, version: Version },
    /// A key does not fit its table.
    #[error(
        "the key of table \"{table}\" is ({columns}): give a value for each column, as a JSON array or object"
    )]
    BadKey { table: String, columns: String },
    /// The conditions of a search are invalid.
    #[error("{0}")]
    BadFilter(&'static str),
    /// SQL cannot identify the rows of a table.
    #[error(
        "the columns of table \"{table}\" hide all names of its rowid, so SQL cannot name its rows: use maniac_diff"
    )]
    HiddenRowid { table: String },
    /// An argument of `maniac_events` is invalid.
    #[error("{0}")]
    BadEventOption(String),
    /// A value of a change event does not fit its declared type.
    #[error(
        "the events stop before a value of {table}.{column} that does not fit the type {declared}. To continue, set \
         on_mismatch (--on-mismatch) to 'text', which sends such values as strings, or to 'null'"
    )]
    EventMismatch {
        table: String,
        column: String,
        declared: String,
    },
    /// The numbers in a column of dates or times do not show their unit.
    #[error(
        "the events stop because {table}.{column} seems to have both seconds and milliseconds. Set time_unit \
         (--time-unit) to 'milliseconds', which Prisma and JDBC write, or to 'seconds', and take a new snapshot"
    )]
    EventTimeUnit { table: String, column: String },
    /// Change events cannot continue from a consumer's position.
    #[error("the events cannot continue after version {version}, because {reason}. {remedy}")]
    PositionLost {
        version: Version,
        reason: &'static str,
        remedy: &'static str,
    },
    /// Change events have stopped before a version that is not completely readable.
    #[error("the events stop before version {version} until a commit repairs {what}: {reason}")]
    EventsDeferred {
        version: Version,
        what: String,
        reason: String,
    },
    /// The branch that holds a migration's state has no valid record.
    #[error(
        "the branch {branch} does not hold the state of a migration: drop it with maniac_branch_drop"
    )]
    MigrationRecord { branch: String },
    /// A migration's branch no longer descends from a retained version of its source.
    #[error("its branch was merged, or the version that it builds on is gone")]
    MigrationBase,
}

impl HistoryError {
    /// Returns the category of the error, from which the hosts derive their error codes.
    pub fn kind(&self) -> Kind {
        match self {
            HistoryError::Store(error) => error.kind(),
            HistoryError::Changeset { .. } | HistoryError::MigrationRecord { .. } => Kind::Corrupt,
            HistoryError::MigrationBase => Kind::Misuse,
            HistoryError::EventsDeferred { .. } => Kind::Corrupt,
            HistoryError::BadEventOption(_)
            | HistoryError::EventMismatch { .. }
            | HistoryError::EventTimeUnit { .. } => Kind::Input,
            HistoryError::BadKey { .. }
            | HistoryError::BadFilter(_)
            | HistoryError::HiddenRowid { .. } => Kind::Input,
            HistoryError::NoSuchRow { .. } | HistoryError::PositionLost { .. } => Kind::NotFound,
            HistoryError::Schema { source, .. } => source.kind(),
            HistoryError::Diff { source, .. } => source.kind(),
            HistoryError::BadPoint { .. } | HistoryError::NoSuchTable { .. } => Kind::NotFound,
            HistoryError::Renamed { .. } => Kind::NotFound,
            HistoryError::Backwards { .. } | HistoryError::AmbiguousPoint { .. } => Kind::Input,
        }
    }
}
