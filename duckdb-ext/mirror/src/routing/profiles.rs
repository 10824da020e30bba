//! Tracks how SQLite represents the values of each mirrored column.
//!
//! A table is scanned once, and its changes are added afterwards. This reads only the source, so
//! the mirror's batches do no work for it.
//!
//! A routed query may read only the columns whose [profile](maniac_model::schema::ColumnProfile)
//! says that SQLite's values can be recovered from the mirror.

use std::collections::HashMap;
use std::time::Instant;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnProfile, ColumnType, MirrorTable};
use maniac_model::source::{RowChange, Source};
use maniac_model::sql::Name;
use maniac_sqlite_format::Table;

/// If more pages than this have changed, the tables are scanned again.
const MAX_DIFFERENCE_BYTES: u64 = 64 << 20;
/// A scan for repaired columns waits this many times as long as the last scan took.
const RESCAN_DELAY_FACTOR: u32 = 100;

struct TableProfile {
    definition: Table,
    columns: Vec<ColumnProfile>,
    /// True if a value has left a column that cannot be recovered. The column is repaired if all
    /// values that broke its form are gone, which only a new scan can show.
    may_be_repaired: bool,
    earliest_rescan: Instant,
}

impl TableProfile {
    fn scan(
        source: &dyn Source,
        at: Version,
        table: &MirrorTable,
        definition: &Table,
    ) -> Result<TableProfile> {
        let start = Instant::now();
        let mut columns = Vec::from_iter(table.types().into_iter().map(ColumnProfile::new));
        let mut reader = source
            .scan(at, &table.source)?
            .reader(&Vec::from_iter(0..columns.len()));
        ColumnProfile::add_all(&mut columns, &mut *reader)?;
        let earliest_rescan = start + start.elapsed() * RESCAN_DELAY_FACTOR;
        Ok(TableProfile {
            definition: definition.clone(),
            columns,
            may_be_repaired: false,
            earliest_rescan,
        })
    }

    fn apply(&mut self, change: &RowChange) {
        for (index, column) in self.columns.iter_mut().enumerate() {
            // A vector never has a recoverable form, so a new scan would not help it.
            self.may_be_repaired |= change.removes(index)
                && !column.is_lossless()
                && !matches!(column.column_type(), ColumnType::Vector(_));
            if let Some(value) = change.new_value(index) {
                column.add(value);
            }
        }
    }

    /// Returns false if the table must be scanned again, because a column has another type or may
    /// be repaired.
    fn is_current(&self, table: &MirrorTable) -> bool {
        let has_same_types = self
            .columns
            .iter()
            .map(ColumnProfile::column_type)
            .eq(table.types());
        let is_rescan_due = || self.may_be_repaired && Instant::now() >= self.earliest_rescan;
        has_same_types && !is_rescan_due()
    }
}

/// The profiles of a mirror's tables. Each covers all values that its table has at `version`.
#[derive(Default)]
pub(crate) struct Profiles {
    version: Version,
    tables: HashMap<Name, TableProfile>,
}

impl Profiles {
    pub(crate) fn version(&self) -> Version {
        self.version
    }

    /// Adds the changes up to a version. It discards the profiles that it cannot update.
    pub(crate) fn advance(&mut self, source: &dyn Source, to: Version) {
        let from = std::mem::replace(&mut self.version, to);
        if from == to || self.tables.is_empty() {
            return;
        }

        // An early return leaves `self.tables` empty, so that all tables are scanned again.
        let mut tables = std::mem::take(&mut self.tables);
        let schema = source.schema(to);
        let difference = source.differing((&source.identity(), from), to, MAX_DIFFERENCE_BYTES);
        // The difference is `None` if too many pages have changed, or the old version has been
        // pruned.
        let (Ok(schema), Ok(Some(commit))) = (schema, difference) else {
            return;
        };

        // Keep the profiles of the tables that have the same definition, and whose changed rows are
        // known.
        tables.retain(|name, profile| {
            schema
                .table(name)
                .is_some_and(|table| **table == profile.definition)
                && !commit.unfollowed().any(|other| other == name)
        });
        for changes in &commit.tables {
            if let Some(profile) = tables.get_mut(&changes.table) {
                for change in changes.rows.iter() {
                    profile.apply(change);
                }
            }
        }
        self.tables = tables;
    }

    /// Returns a profile for each column of the table, and scans the table if necessary.
    pub(crate) fn of(
        &mut self,
        source: &dyn Source,
        table: &MirrorTable,
        definition: &Table,
    ) -> Result<&[ColumnProfile]> {
        let is_current = self
            .tables
            .get(&definition.name)
            .is_some_and(|profile| profile.is_current(table));
        if !is_current {
            let profile = TableProfile::scan(source, self.version, table, definition)?;
            self.tables.insert(definition.name.clone(), profile);
        }
        Ok(&self.tables[&definition.name].columns)
    }
}
