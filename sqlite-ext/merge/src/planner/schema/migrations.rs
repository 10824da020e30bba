//! Finds the migrations of one branch that have not seen the rows written on the other.
//!
//! The log has no statements, so a merge cannot repeat a migration. It reports a conflict instead,
//! and either policy accepts the rows as they are.

use std::collections::BTreeSet;

use maniac_history::HistoryError;
use maniac_sql::Name;
use maniac_sqlite_format::{Schema, Table};
use maniac_store::Snapshot;

use super::written_columns::WrittenColumns;
use crate::error::MergeError;
use crate::planner::diff::scan::count_rows;
use crate::planner::matching::lineages::SideTable;
use crate::planner::matching::renames::schema_cookie;
use crate::rules::Rules;
use crate::schema_version::Stamp;

/// One branch's side of a table.
#[derive(Clone, Copy)]
pub(crate) struct TableOnSide<'m> {
    pub snapshot: &'m Snapshot,
    pub schema: &'m Schema,
    pub table: &'m SideTable,
    pub written: &'m WrittenColumns,
}

/// A table in the ancestor.
pub(crate) struct Ancestor<'m> {
    pub snapshot: &'m Snapshot,
    pub schema: &'m Schema,
    pub table: &'m Table,
    pub rules: &'m Rules,
}

impl Ancestor<'_> {
    /// Describes a migration of either side that has missed rows of the other.
    /// Returns `None` if there is no such migration.
    pub(crate) fn incomplete_migration(
        &self,
        ours: TableOnSide<'_>,
        theirs: TableOnSide<'_>,
    ) -> Result<Option<String>, HistoryError> {
        for (migrated, other, here, there) in [
            (theirs, ours, "the other branch", "this one"),
            (ours, theirs, "this branch", "the other"),
        ] {
            let has_rows = other.written.has_rows_of(other.table);
            if !has_rows && !other.written.has_deletes_of(other.table) {
                continue;
            }
            let missed = format!("on {here}, without the rows written on {there}");

            if let Some(name) = self.renamed_to(migrated)
                && self.renamed_to(other) != Some(name)
            {
                return Ok(Some(format!(
                    "renamed to \"{name}\" and its name reused {missed} (a policy leaves these rows under the old name)"
                )));
            }
            // Deleted rows need no new values, so the remaining cases concern only written rows.
            if !has_rows {
                continue;
            }

            // A backfill misses no rows if the other side has made it too, or has added the column
            // itself.
            // With `false`, only a change of the schema counts as a sign of a migration.
            let repeated = self.backfilled(other, false)?;
            let is_missed = |column: &&Name| {
                let is_repeated = repeated.contains(column);
                let is_also_added = self.is_added(migrated, column) && self.is_added(other, column);
                !is_repeated && !is_also_added
            };
            if let Some(column) = self
                .backfilled(migrated, false)?
                .into_iter()
                .find(is_missed)
            {
                return Ok(Some(format!(
                    "column \"{column}\" backfilled {missed} (a policy leaves the column unfilled in these rows)"
                )));
            }

            // If the ancestor's table has rows, their values have already shown which reading is
            // right.
            if let Some((one, two)) = self.exchanged(migrated)
                && self.exchanged(other) != Some((one, two))
                && count_rows(self.snapshot, self.table, 1)? == 0
            {
                return Ok(Some(format!(
                    "columns \"{one}\" and \"{two}\" exchanged their positions or their names {missed} (a policy \
                     matches them by name; give renames with --rename, or in the third argument of maniac_merge)"
                )));
            }
        }
        Ok(None)
    }

    /// Describes a migration after a mistake that has missed the values which its undo restores.
    pub(crate) fn later_migration(
        &self,
        later: TableOnSide<'_>,
        undo: TableOnSide<'_>,
    ) -> Result<Option<String>, MergeError> {
        if !undo.written.has_rows_of(undo.table) {
            return Ok(None);
        }
        let renamed = self
            .renamed_to(later)
            .map(|name| format!("renamed it to \"{name}\", and reused its name"));
        // A migration may change only rows. A changed stamp then shows that one has run.
        let is_recorded = later.written.has_rows_of(later.table)
            && Stamp::read(self.snapshot, self.schema)?
                != Stamp::read(later.snapshot, later.schema)?;
        let backfilled = self
            .backfilled(later, is_recorded)?
            .pop()
            .map(|column| format!("backfilled the column \"{column}\""));
        Ok(renamed.or(backfilled).map(|step| {
            format!("a later migration may have {step} (a policy restores the rows as they were; then migrate them)")
        }))
    }

    /// Returns the new name of the table, if it was renamed and another table has taken its name.
    /// A rename keeps the table's row in `sqlite_schema` and its root page. A merge performs it as
    /// a copy, which leaves a new table with the same columns, and deletions in the old one.
    fn renamed_to<'s>(&self, side: TableOnSide<'s>) -> Option<&'s str> {
        let has_deletes = side.written.has_deletes_of(side.table);
        let is_renamed = |table: &Table| {
            let columns = self.table.columns.iter().zip(&table.columns);
            let shared = columns
                .filter(|(old, new)| old.name.is_spelled(&new.name))
                .count();
            let is_copy = || has_deletes && self.schema.table(&table.name).is_none();
            if (table.schema_rowid, table.root) == (self.table.schema_rowid, self.table.root) {
                // The storage is the same, so it suffices that most columns have kept their names.
                2 * shared > self.table.columns.len()
            } else {
                shared == self.table.columns.len().max(table.columns.len()) && is_copy()
            }
        };
        let mut others = side
            .schema
            .tables
            .iter()
            .filter(|table| table.name != side.table.table.name);
        others
            .find(|table| is_renamed(table))
            .map(|table| table.name.as_str())
    }

    /// Returns the columns that a side has backfilled. Such a column was updated in several rows,
    /// and it is new, has another affinity, or has moved towards the end. A column that was
    /// replaced under its old name may show none of this, so a column also counts if the side has
    /// changed the schema and updated it in most rows.
    /// `is_recorded` counts as such a change of the schema.
    fn backfilled<'s>(
        &self,
        side: TableOnSide<'s>,
        is_recorded: bool,
    ) -> Result<Vec<&'s Name>, HistoryError> {
        let Some(base_columns) = &side.table.columns else {
            return Ok(Vec::new());
        };
        let has_migrated = is_recorded || self.has_migrated(side);
        let mut names = Vec::new();
        for (index, column) in side.table.table.columns.iter().enumerate() {
            let updates = side.written.updates(side.table, index);
            let is_replaced = base_columns[index].is_none_or(|base_column| {
                self.table.columns[base_column].affinity != column.affinity
                    || base_columns[..index]
                        .iter()
                        .any(|earlier| *earlier > Some(base_column))
            });
            if updates <= 1 {
                continue;
            }
            // The count stops at its limit, and stays below it if more than half of the rows were
            // updated.
            let is_backfilled = is_replaced
                || (has_migrated
                    && count_rows(self.snapshot, self.table, 2 * updates)? < 2 * updates);
            // The rule 'default' gives the missed rows a value.
            if is_backfilled
                && self
                    .rules
                    .default_of(&side.table.table.name, &column.name)
                    .is_none()
            {
                names.push(&column.name);
            }
        }
        Ok(names)
    }

    /// Returns true if a side has changed the schema. Each branch counts its own changes, so an
    /// ancestor on another branch is represented by the merge that has brought it here.
    fn has_migrated(&self, side: TableOnSide<'_>) -> bool {
        let store = side.snapshot.store();
        let branch = side.snapshot.branch();
        // This is `None` without such a merge, and `Some(None)` if its version is no longer stored.
        let merge = side
            .snapshot
            .merge_of(self.snapshot)
            .map(|version| store.snapshot(branch, version).ok());
        let has_same_objects = |of_maniac: bool| {
            let [before, after] = [self.schema, side.schema].map(|schema| {
                let rows = schema
                    .rows
                    .iter()
                    .filter(|row| row.table_name.starts_with("maniac_") == of_maniac);
                BTreeSet::from_iter(rows.map(|row| &row.sql))
            });
            before == after
        };

        // The cookie also counts Maniac's own tables, and says nothing about a draft or a pruned
        // merge. In those cases, compare the application's objects instead.
        let is_merge_pruned = matches!(merge, Some(None));
        if !has_same_objects(true)
            || self.snapshot.is_draft()
            || side.snapshot.is_draft()
            || is_merge_pruned
        {
            return !has_same_objects(false);
        }

        let is_unchanged = |since: &Snapshot| schema_cookie(since) == schema_cookie(side.snapshot);
        if is_unchanged(self.snapshot) {
            return false;
        }
        let is_unchanged_since_merge = merge.flatten().as_ref().is_some_and(is_unchanged);
        !(is_unchanged_since_merge && has_same_objects(false))
    }

    /// Returns true if a side has added a column of this name.
    fn is_added(&self, side: TableOnSide<'_>, name: &str) -> bool {
        let mut columns = side
            .table
            .table
            .columns
            .iter()
            .zip(side.table.columns.iter().flatten());
        columns.any(|(column, base_column)| base_column.is_none() && column.name == name)
    }

    /// Returns two columns of one type that have exchanged their positions and kept their names.
    /// Without rows, that is indistinguishable from an exchange of their names.
    fn exchanged(&self, side: TableOnSide<'_>) -> Option<(&str, &str)> {
        let base_columns = side.table.columns.as_ref()?;
        let moved = base_columns
            .iter()
            .enumerate()
            .filter(|(index, base_column)| {
                base_column.is_some_and(|base_column| base_column != *index)
            });
        let [(one, _), (two, _)] = moved.collect::<Vec<_>>()[..] else {
            return None;
        };
        let first = self.table.columns.get(one)?;
        let second = self.table.columns.get(two)?;
        let is_exchange = base_columns[one] == Some(two)
            && base_columns[two] == Some(one)
            && side.table.table.columns[one].name.is_spelled(&second.name)
            && first
                .declared_type
                .eq_ignore_ascii_case(&second.declared_type);
        is_exchange.then_some((&first.name, &second.name))
    }
}
