//! The crate's error type.

use maniac_base::Kind;
use maniac_sqlite_host::HostError;
use maniac_sync::SyncError;

pub(crate) type Result<T> = std::result::Result<T, MergeError>;

/// An error in a merge, a revert or a pull, or in applying a changeset.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the fields")]
pub enum MergeError {
    /// SQLite or the store failed.
    #[error(transparent)]
    Host(HostError),
    /// A fetch or a push failed.
    #[error(transparent)]
    Sync(SyncError),
    /// An option or a version is invalid.
    #[error("{0}")]
    BadArgument(String),
    /// Undoing a resync needs the caller's confirmation.
    #[error(
        "version {0} is a resync, which may stand for several transactions. To undo them all, add 'several' to \
         on_conflict (--yes)"
    )]
    Unconfirmed(maniac_base::Version),
    /// A declared merge rule cannot be followed.
    #[error(
        "nothing changed, because the merge rule for {target} cannot be followed: {reason}. Remove it with \
         SELECT maniac_merge_rule('{target}', NULL), and declare it again if it is still needed"
    )]
    BadRule { target: String, reason: String },
    /// Conflicts have caused all changes to be rolled back.
    #[error("{0}")]
    Conflicts(String),
    /// The changes of a table do not fit the database.
    #[error("table {table}: {reason}")]
    TableMismatch { table: String, reason: &'static str },
    /// The definition of a unique index cannot be parsed, so its violations cannot be resolved.
    #[error("nothing changed, because the syntax of this index is not understood: {0}")]
    UnknownSyntax(String),
    /// This SQLite could harm a followed file.
    #[error("{} was not changed, because {reason}. Print the statements with --sql, and run them with the application's own library", file.display())]
    UnsafeFile {
        file: std::path::PathBuf,
        reason: String,
    },
    /// Rows that have different ids on the two sides cannot be brought under one.
    #[error("nothing changed, because the renumbered rows of {table} cannot be matched: {reason}")]
    UnmatchedRows { table: String, reason: String },
    /// A clone and its origin have different schema versions.
    #[error("upgrade first: {difference}, so nothing was merged. {remedy}; then pull again")]
    UpgradeFirst {
        difference: String,
        remedy: &'static str,
    },
    /// The base of a virtual table cannot be derived.
    #[error(
        "nothing changed, because the upgrade has filled the virtual table \"{table}\" differently on the two sides: drop it \
         on both, merge, and fill it again"
    )]
    UpgradedVirtualTable { table: String },
    /// A rename that was passed to a merge matches no change.
    #[error(
        "neither branch has a change that could be the rename of \"{from}\" to \"{to}\". Give the old name as table or \
         table.column, as the ancestor has it, and the new name alone"
    )]
    BadRename { from: String, to: String },
    /// A merge needs the caller to confirm or deny that a column was renamed.
    #[error(
        "nothing changed, because the rows suggest but do not prove that a branch renamed {table}.{from} to {to}. \
         If it did, give '{{\"{table}.{from}\": \"{to}\"}}' and the table's other renames in the argument renames \
         (--rename {table}.{from}={to}). If it did not, give '{{\"{table}.{name}\": \"{name}\"}}'"
    )]
    AmbiguousRename {
        table: String,
        from: String,
        to: String,
        name: String,
    },
}

impl MergeError {
    /// Returns the category of the error, from which the extension derives its result code.
    pub fn kind(&self) -> Kind {
        match self {
            MergeError::Host(error) => error.kind,
            MergeError::Sync(error) => error.kind(),
            _ => Kind::Input,
        }
    }
}

impl<E: Into<HostError>> From<E> for MergeError {
    fn from(error: E) -> MergeError {
        MergeError::Host(error.into())
    }
}
