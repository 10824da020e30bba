//! Applies the source's changes to the migrated database.
//!
//! The changed rows are extended to a [slice](crate::slice). The script's result for the old
//! version of that slice is deleted, and its result for the new version is inserted. Rows of tables
//! that the script does not change are copied as they are.

use std::collections::HashMap;

use maniac_base::Kind;
use maniac_sql::{Name, sql};
use maniac_sqlite_host::{Connection, base_value, encoded, sql_value};
use rusqlite::{Row, params_from_iter};

use crate::changes::{ChangedKeys, Changes};
use crate::error::{MigrateError, Result};
use crate::foreign_keys::{DELETED, INSERTED, References};
use crate::layout::{HiddenRowids, Key, Layout, counters, pass};
use crate::plan::{Output, Plan};
use crate::scratch::{MAX_ROWS, Migrated, copy_settings};
use crate::slice::{RowSet, affected, slice};

/// The databases of one round. `target` is the work branch, and has a transaction open.
pub(crate) struct Replay<'r> {
    pub plan: &'r Plan,
    /// The source as `target` has it so far.
    pub old: &'r Connection,
    pub new: &'r Connection,
    pub target: &'r Connection,
}

#[derive(Clone, Copy, PartialEq)]
enum Pass {
    DeleteOld,
    InsertNew,
}

/// How often each row of each output is in a result, by its repeatable values.
type Counts<'p> = HashMap<(&'p str, Vec<u8>), usize>;

impl<'r> Replay<'r> {
    /// Returns the number of rows that it has copied or migrated again.
    ///
    /// # Errors
    /// `Rejected` names a row that the script or a new constraint rejects.
    pub(crate) fn run(&self, changes: &Changes) -> Result<usize> {
        let snapshots = [self.old, self.new];
        let mut references = References::new(&self.plan.foreign_keys);
        // These are the changed rows, and those whose result depends on one.
        let rows = affected(self.plan, snapshots, changes)?;
        let mut count = rows.count();

        // Copy the changes of the tables that the script leaves alone.
        for (name, keys) in changes
            .iter()
            .filter(|(name, _)| !self.plan.changed.contains(&Name::from(name)))
        {
            copy_changes(name, keys, self.new, self.target)?;
            references.count_keys(self.old, name, &keys.old, DELETED)?;
            references.count_keys(self.new, name, &keys.new, INSERTED)?;
            count += keys.old.len().max(keys.new.len());
        }

        let rows = slice(self.plan, &snapshots, rows)?;
        // All deletions come first, because a new row may take the unique value of an old one.
        self.apply(Pass::DeleteOld, rows.clone(), &mut references)?;
        self.apply(Pass::InsertNew, rows, &mut references)?;
        if let Some(orphan) = references.orphans(self.target)?.into_iter().next() {
            return Err(MigrateError::Rejected {
                table: orphan.table(),
                reason: orphan.reason(),
                row: orphan.row,
            });
        }

        self.copy_statistics()?;
        self.raise_counters()?;
        Ok(count)
    }

    /// Raises each partial AUTOINCREMENT counter to the largest id of its table, as a copy of all
    /// rows would have done.
    fn raise_counters(&self) -> rusqlite::Result<()> {
        for table in self.plan.outputs.values() {
            let layout = &table.layout;
            // A counter is partial if it comes from runs that lacked some of the copied rows.
            if table.has_partial_counter && layout.id.is_some() && counters(self.target)?.is_some()
            {
                let largest = sql!(
                    "(SELECT max({}) FROM {})",
                    layout.key()[0],
                    layout.quoted_name()
                );
                let raise = sql!(
                    "UPDATE main.sqlite_sequence SET seq = {largest} WHERE name = ? AND seq < {largest}"
                );
                self.target.execute(&raise, [layout.name.as_str()])?;
            }
        }
        Ok(())
    }

    /// Takes over the result of an ANALYZE on the source, for the tables and indexes that the
    /// script has kept. Changesets do not include it.
    fn copy_statistics(&self) -> rusqlite::Result<()> {
        let new = statistics(self.new)?;
        if new == statistics(self.old)? {
            return Ok(());
        }
        // This creates sqlite_stat1 without analyzing a table.
        self.target.execute_batch("ANALYZE sqlite_master")?;
        for Statistic {
            table,
            index,
            figures,
        } in new
        {
            // The statistics of the source do not describe a table that the script has refilled.
            let is_kept = self
                .plan
                .outputs
                .get(&Name::from(&table))
                .is_none_or(|table| !table.is_filled);
            let exists =
                "SELECT 1 FROM sqlite_master WHERE tbl_name = ?1 AND name = ifnull(?2, ?1)";
            if is_kept && self.target.prepare(exists)?.exists((&table, &index))? {
                self.target.execute(
                    "DELETE FROM sqlite_stat1 WHERE tbl = ? AND idx IS ?",
                    (&table, &index),
                )?;
                self.target.execute(
                    "INSERT INTO sqlite_stat1 VALUES (?, ?, ?)",
                    (&table, &index, figures),
                )?;
            }
        }
        Ok(())
    }

    /// Deletes or inserts the result of a slice, in runs on smaller slices. These can overlap. The
    /// overlap with earlier runs is a slice too, so its result can be computed and left out.
    fn apply(
        &self,
        pass: Pass,
        mut pending: RowSet<'r>,
        references: &mut References<'_>,
    ) -> Result<()> {
        let source = match pass {
            Pass::DeleteOld => self.old,
            Pass::InsertNew => self.new,
        };
        let mut is_first = true;
        // There is always one run, which also migrates whole tables, counters and header fields.
        while is_first || pending.count() > 0 {
            // Take the next rows, with all rows that they need. The whole of `pending` is a slice
            // already.
            let is_only = is_first && pending.count() <= MAX_ROWS;
            let rows = pending.rows().take(MAX_ROWS).collect();
            let rows = if is_only {
                rows
            } else {
                slice(self.plan, &[source], rows)?
            };

            // The rows that are no longer pending were part of an earlier run.
            let mut overlap = RowSet::default();
            for (table, key) in rows.rows() {
                if !pending.remove(table, key) {
                    overlap.insert(table, key);
                }
            }
            let mut done = if is_first {
                Counts::new()
            } else {
                self.count_result(source, &overlap)?
            };

            // Run the script on the slice. If it fails, `blame` finds the row that is the cause.
            let migrated = Migrated::new(self.plan, source, &rows)
                .map_err(|error| self.blame(source, &rows, error))?;
            for table in self.plan.outputs.values() {
                // Every run produces all rows of a whole table, so only the first one writes it.
                if table.is_whole && !is_first {
                    continue;
                }
                if table.is_whole && pass == Pass::DeleteOld {
                    self.clear(&table.layout, references)?;
                } else {
                    self.write(pass, table, &migrated, &mut done, references)?;
                }
            }
            if pass == Pass::InsertNew {
                copy_settings(&migrated, self.target)?;
            }
            is_first = false;
        }
        Ok(())
    }

    /// Runs the script on `rows`, and counts the rows of its result.
    fn count_result(&self, source: &Connection, rows: &RowSet<'_>) -> Result<Counts<'r>> {
        let migrated = Migrated::new(self.plan, source, rows)?;
        let mut counts = Counts::new();
        for table in self.plan.outputs.values().filter(|table| !table.is_whole) {
            for values in table
                .layout
                .select_all(&migrated)?
                .query_map([], |row| Ok(repeatable(table, row)))?
            {
                *counts
                    .entry((&table.layout.name, encoded(&values?)))
                    .or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// Deletes all rows of a table of the target, and counts them for the check of foreign keys.
    fn clear(&self, table: &Layout, references: &mut References<'_>) -> rusqlite::Result<()> {
        let mut select = table.select_all(self.target)?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            references.count(table, row, DELETED);
        }
        self.target
            .execute_batch(&sql!("DELETE FROM {}", table.quoted_name()))
    }

    /// Deletes or inserts the rows of one table of `migrated`, except those that are `done`.
    fn write(
        &self,
        kind: Pass,
        table: &'r Output,
        migrated: &Connection,
        done: &mut Counts<'r>,
        references: &mut References<'_>,
    ) -> Result<()> {
        let layout = &table.layout;
        let (mut write, sign) = match kind {
            Pass::DeleteOld => (
                layout.delete_by_values(self.target, &table.repeatable)?,
                DELETED,
            ),
            Pass::InsertNew => (layout.insert(self.target)?, INSERTED),
        };
        let mut select = layout.select_all(migrated)?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            // Skip a row that an earlier run has handled. Equal rows are counted, so skip only that
            // many.
            if !done.is_empty()
                && let Some(count @ 1..) =
                    done.get_mut(&(layout.name.as_str(), encoded(&repeatable(table, row))))
            {
                *count -= 1;
                continue;
            }
            match kind {
                Pass::InsertNew => {
                    // `pass` runs the INSERT with the values of the row.
                    pass(row, &mut write)
                        .map_err(|error| rejected(error.into(), layout, &layout.describe(row)))?;
                }
                Pass::DeleteOld => {
                    let values = repeatable(table, row);
                    let deleted = write.execute(params_from_iter(values.iter().map(sql_value)))?;
                    // The old result must be in the target exactly, or the script is not
                    // repeatable.
                    if deleted != 1 {
                        let row = layout.describe(row);
                        let table = &layout.name;
                        let message = format!(
                            "the script gives another result than before for the row {row} of {table}"
                        );
                        return Err(MigrateError::Diverged(message));
                    }
                }
            }
            references.count(layout, row, sign);
        }
        Ok(())
    }

    /// Names the row that makes the script fail: the end of the shortest prefix on which it does.
    fn blame(&self, source: &Connection, rows: &RowSet<'r>, error: MigrateError) -> MigrateError {
        let run = |count: usize| {
            let rows = slice(self.plan, &[source], rows.rows().take(count).collect())?;
            Migrated::new(self.plan, source, &rows).map(drop)
        };
        // This is a binary search for the number of rows at which the script first fails.
        let count = Vec::from_iter(0..rows.count()).partition_point(|count| run(*count).is_ok());
        // If the script fails even without rows, no row is to blame.
        let Some((table, key)) = rows.rows().take(count).last() else {
            return error;
        };
        let layout = &self.plan.inputs[table];
        match layout.describe_key(source, key) {
            Ok(row) => rejected(run(count).err().unwrap_or(error), layout, &row),
            Err(_) => error,
        }
    }
}

/// Returns the values of a row that are the same in every run.
fn repeatable(table: &Output, row: &Row<'_>) -> Key {
    table
        .repeatable
        .iter()
        .map(|n| base_value(row.get_ref_unwrap(*n)).into_owned())
        .collect()
}

/// Copies the changed rows of a table that has the same columns in both databases.
pub(crate) fn copy_changes(
    name: &str,
    keys: &ChangedKeys,
    from: &Connection,
    to: &Connection,
) -> Result<()> {
    // With `true`, each row keeps its hidden rowid.
    let layout = Layout::read(from, name, HiddenRowids::Kept)?;
    layout.delete_keys(to, &keys.old)?;
    let mut select = layout.select_by_key(from)?;
    let mut insert = layout.insert(to)?;
    for key in &keys.new {
        let mut rows = select.query(params_from_iter(key.iter().map(sql_value)))?;
        let row = rows.next()?.ok_or(rusqlite::Error::QueryReturnedNoRows)?;
        pass(row, &mut insert)
            .map_err(|error| rejected(error.into(), &layout, &layout.describe(row)))?;
    }
    Ok(())
}

/// Names the row in an error that its values have caused. Other errors stay as they are.
fn rejected(error: MigrateError, layout: &Layout, row: &str) -> MigrateError {
    if error.kind() == Kind::Input {
        MigrateError::Rejected {
            table: layout.name.to_string(),
            row: row.to_owned(),
            reason: error.to_string(),
        }
    } else {
        error
    }
}

/// A row of `sqlite_stat1`.
#[derive(PartialEq)]
struct Statistic {
    table: String,
    index: Option<String>,
    figures: String,
}

fn statistics(db: &Connection) -> rusqlite::Result<Vec<Statistic>> {
    if !db
        .prepare("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_stat1'")?
        .exists([])?
    {
        return Ok(Vec::new());
    }
    db.prepare("SELECT tbl, idx, stat FROM sqlite_stat1")?
        .query_map([], |row| {
            Ok(Statistic {
                table: row.get(0)?,
                index: row.get(1)?,
                figures: row.get(2)?,
            })
        })?
        .collect()
}
