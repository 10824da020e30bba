//! Names the reasons for which a mirror writes a whole table.

use std::fmt;

/// The reason why a table is loaded from the source, instead of receiving only its changes.
///
/// The log, `maniac_status` and the metrics show its [name](ReloadReason::name).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReloadReason {
    /// The mirror does not have the table yet.
    NewTable,
    /// A schema change of the source alters the table's existing rows, its key or its layout.
    SchemaChange,
    /// A schema change keeps the rows, but the target cannot alter this table in that way.
    AlterUnsupported,
    /// The table has got another mapping.
    MappingChange,
    /// The table had stopped, and its mapping works again.
    Restart,
    /// A value does not fit the type of its column.
    WiderColumn,
    /// The values that have widened a column are gone.
    NarrowerColumn,
    /// A load costs less than writing the changed rows.
    ManyRowsChanged,
    /// The key of a changed row contains NULL, so the row cannot be looked up.
    NullKey,
    /// A table whose rows are spread over two tiers has got a key that may equal another one in
    /// the mirror's types.
    AmbiguousKey,
    /// The deleted rows would take more space than the live ones.
    DeadRows,
    /// A table that shares its rows with another mirror has too many changes of its own.
    LargeOverlay,
    /// Two keys of the source are equal in the mirror's types.
    DuplicateKey,
    /// The table does not have the rows or the columns that the mirror has written.
    Drift,
    /// The user has asked for all tables to be loaded again.
    Resync,
    /// The mirror cannot read the commits that follow its version.
    MissedCommits,
}

impl ReloadReason {
    /// Returns the name that users see.
    pub fn name(self) -> &'static str {
        match self {
            ReloadReason::NewTable => "new_table",
            ReloadReason::SchemaChange => "schema_change",
            ReloadReason::AlterUnsupported => "alter_unsupported",
            ReloadReason::MappingChange => "mapping_change",
            ReloadReason::Restart => "restart",
            ReloadReason::WiderColumn => "wider_column",
            ReloadReason::NarrowerColumn => "narrower_column",
            ReloadReason::ManyRowsChanged => "many_rows_changed",
            ReloadReason::NullKey => "null_key",
            ReloadReason::AmbiguousKey => "ambiguous_key",
            ReloadReason::DeadRows => "dead_rows",
            ReloadReason::LargeOverlay => "large_overlay",
            ReloadReason::DuplicateKey => "duplicate_key",
            ReloadReason::Drift => "drift",
            ReloadReason::Resync => "resync",
            ReloadReason::MissedCommits => "missed_commits",
        }
    }
}

impl fmt::Display for ReloadReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
