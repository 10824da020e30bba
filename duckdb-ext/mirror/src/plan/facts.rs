//! Lists the questions that a planner may ask.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{Mapping, MirrorTable};
use maniac_model::source::{SourceTable, TableChange};
use maniac_model::sql::Name;
use maniac_sink::Target;
use maniac_sink::netting::NetTable;

/// The facts about the source and the target, as they are before the transaction.
///
/// They are questions and not values, because most cost a statement or a scan, and a batch needs
/// few of them. No answer writes anything. Table names are those in the mirror.
pub(crate) trait Facts {
    /// Returns all tables that the source has at a version.
    fn source_tables(&self, at: Version) -> Result<Vec<SourceTable>>;

    /// Returns all tables that the source has at its newest version.
    fn newest_tables(&self) -> Result<Vec<SourceTable>>;

    /// Returns the renames of tables that the source can prove between two versions.
    fn source_renames(&self, from: Version, to: Version) -> Result<Vec<TableChange>>;

    /// Returns the table with those of `columns` narrowed whose values at a version allow it, or
    /// `None` if there is no such column.
    fn narrowed(
        &self,
        table: &MirrorTable,
        columns: &[usize],
        at: Version,
    ) -> Result<Option<MirrorTable>>;

    /// Returns the target, for its kind and its reserved names.
    fn target(&self) -> &Target;

    /// Resolves a mapping against its source table, with the types that DuckDB infers. Columns that
    /// were widened in `former` stay widened. Fails with `Mapping` if it does not fit the table.
    fn bind(
        &self,
        mapping: &Mapping,
        source: &SourceTable,
        former: Option<&MirrorTable>,
    ) -> Result<MirrorTable>;

    /// Returns the names of a table's columns, or `None` if the target has no such table.
    fn columns(&self, table: &str) -> Option<Vec<Name>>;

    /// Returns true if the sink can alter a table.
    fn can_alter(&self, table: &Name) -> bool;

    /// Returns true if a table may have rejected values.
    fn may_have_rejects(&self, table: &str) -> bool;

    /// Returns true if a table exists with the columns that the mirror gave it.
    fn is_intact(&self, table: &MirrorTable) -> bool;

    /// Returns the sink's reason to reload an intact table instead of writing `changes`.
    fn advice(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Option<ReloadReason>>;

    /// Returns the time in ms since 1970.
    fn now_ms(&self) -> i64;
}
