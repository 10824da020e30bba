//! The error type of this crate.

/// The reason why a changeset could not be read or combined.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangesetError {
    /// The bytes are not a valid changeset.
    #[error("changeset, offset {offset}: {what}")]
    Malformed {
        /// The byte offset from the start of the changeset.
        offset: usize,
        /// A description of the problem.
        what: &'static str,
    },

    /// Changesets cannot be combined because a table's column count or primary key differs.
    #[error("changesets disagree on the columns of table {table}")]
    ShapeChanged {
        /// The table name.
        table: String,
    },
}
