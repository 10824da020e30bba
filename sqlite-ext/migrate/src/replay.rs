//! Applies the source's changes to the migrated database.
//!
//! The script's result for the old rows is deleted, and its result for the new rows is inserted.
//! Rows of tables that the script does not change are copied as they are.

use maniac_base::Kind;
use rusqlite::Connection;

use crate::changes::{ChangedKeys, Changes};
use crate::error::{MigrateError, Result};
use crate::foreign_keys::AddedKey;
use crate::layout::{Key, Layout, pass};
use crate::plan::Plan;
use crate::scratch::{InputRow, MAX_ROWS, Migrated, copy_settings, counters};

/// The databases of one round. `target` has a transaction open.
pub struct Replay<'r> {
    pub plan: &'r Plan,
    /// The source as `target` has it so far.
    pub old: &'r Connection,
    pub new: &'r Connection,
    pub target: &'r Connection,
}

/// An inserted row's use of a new foreign key.
struct Reference<'r> {
    foreign_key: &'r AddedKey,
    parent_key: Key,
    table: &'r Layout,
    row: String,
}

impl Replay<'_> {
    /// # Errors
    /// `Rejected` names a row that the script or a new constraint rejects.
    pub fn run(&self, changes: &Changes) -> Result<()> {
        let others = changes.iter().filter(|(name, _)| !self.plan.inputs.contains_key(&name.to_ascii_lowercase()));
        others.into_iter().try_for_each(|(name, keys)| copy_changes(name, keys, self.new, self.target))?;
        // All deletions come first, because a new row may take the unique value of an old one.
        self.input_rows(changes, |keys| &keys.old).chunks(MAX_ROWS).try_for_each(|rows| self.delete(rows))?;
        let rows = self.input_rows(changes, |keys| &keys.new);
        let (earlier, last) = rows.split_at(rows.len().saturating_sub(MAX_ROWS));
        let mut references = Vec::new();
        earlier.chunks(MAX_ROWS).try_for_each(|rows| self.insert(rows, false, &mut references).map(drop))?;
        let migrated = self.insert(last, true, &mut references)?;
        // A parent may have been inserted after its child.
        for Reference { foreign_key, parent_key, table, row } in references {
            if !foreign_key.has_parent(self.target, &parent_key)? {
                let reason = format!("its new foreign key refers to no row of {}", foreign_key.parent);
                return Err(MigrateError::Rejected { table: table.name.clone(), row, reason });
            }
        }
        copy_settings(&migrated, self.target)?;
        self.copy_statistics()?;
        // A copy raises the counter to the largest id of all rows.
        for layout in self.plan.outputs.values().filter(|table| table.is_filled).map(|table| &table.layout) {
            if layout.id.is_some() && counters(self.target)?.is_some() {
                let largest = format!("(SELECT max({}) FROM {})", layout.key()[0], layout.quoted_name());
                let raise =
                    format!("UPDATE main.sqlite_sequence SET seq = {largest} WHERE name = ? AND seq < {largest}");
                self.target.execute(&raise, [&layout.name])?;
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
        for (table, index, figures) in new {
            let is_kept = self.plan.outputs.get(&table.to_ascii_lowercase()).is_none_or(|table| !table.is_filled);
            let exists = "SELECT 1 FROM sqlite_master WHERE tbl_name = ?1 AND name = ifnull(?2, ?1)";
            if is_kept && self.target.prepare(exists)?.exists((&table, &index))? {
                self.target.execute("DELETE FROM sqlite_stat1 WHERE tbl = ? AND idx IS ?", (&table, &index))?;
                self.target.execute("INSERT INTO sqlite_stat1 VALUES (?, ?, ?)", (&table, &index, figures))?;
            }
        }
        Ok(())
    }

    fn input_rows<'c>(&'c self, changes: &'c Changes, side: fn(&ChangedKeys) -> &Vec<Key>) -> Vec<InputRow<'c>> {
        let tables =
            changes.iter().filter_map(|(name, keys)| Some((self.plan.inputs.get(&name.to_ascii_lowercase())?, keys)));
        tables
            .filter(|(table, _)| !table.is_whole)
            .flat_map(|(table, keys)| side(keys).iter().map(move |key| (table, key)))
            .collect()
    }

    fn delete(&self, rows: &[InputRow<'_>]) -> Result<()> {
        let migrated = Migrated::new(self.plan, self.old, rows)?;
        for layout in self.plan.outputs.values().filter(|table| !table.is_whole).map(|table| &table.layout) {
            let (mut select, mut delete) = (layout.select_all(&migrated)?, layout.delete_by_values(self.target)?);
            let mut rows = select.query([])?;
            while let Some(row) = rows.next()? {
                if pass(row, &mut delete)? != 1 {
                    let message = format!(
                        "the script gives another result than before for the row {} of {}",
                        layout.describe(row),
                        layout.name
                    );
                    return Err(MigrateError::Diverged(message));
                }
            }
        }
        Ok(())
    }

    /// With `replaces_whole`, also replaces the tables that are migrated whole.
    fn insert<'s>(
        &'s self,
        rows: &[InputRow<'_>],
        replaces_whole: bool,
        references: &mut Vec<Reference<'s>>,
    ) -> Result<Migrated<'s>> {
        let migrated = Migrated::new(self.plan, self.new, rows).map_err(|error| self.blame(rows, error))?;
        for table in self.plan.outputs.values().filter(|table| !table.is_whole || replaces_whole) {
            if table.is_whole {
                self.target.execute_batch(&format!("DELETE FROM {}", table.layout.quoted_name()))?;
            }
            let (mut select, mut insert) = (table.layout.select_all(&migrated)?, table.layout.insert(self.target)?);
            let mut rows = select.query([])?;
            while let Some(row) = rows.next()? {
                pass(row, &mut insert)
                    .map_err(|error| rejected(error.into(), &table.layout, &table.layout.describe(row)))?;
                references.extend(table.new_foreign_keys.iter().filter_map(|foreign_key| {
                    let (parent_key, table) = (foreign_key.reference(row)?, &table.layout);
                    Some(Reference { foreign_key, parent_key, table, row: table.describe(row) })
                }));
            }
        }
        Ok(migrated)
    }

    /// Names the row that makes the script fail: the end of the shortest prefix on which it does.
    fn blame(&self, rows: &[InputRow<'_>], error: MigrateError) -> MigrateError {
        let run = |count: usize| Migrated::new(self.plan, self.new, &rows[..count]).map(drop);
        let count = Vec::from_iter(0..rows.len()).partition_point(|count| run(*count).is_ok());
        let Some((table, key)) = count.checked_sub(1).map(|last| rows[last]) else { return error };
        match table.layout.describe_key(self.new, key) {
            Ok(row) => rejected(run(count).err().unwrap_or(error), &table.layout, &row),
            Err(_) => error,
        }
    }
}

/// Copies the changed rows of a table that has the same columns in both databases.
pub fn copy_changes(name: &str, keys: &ChangedKeys, from: &Connection, to: &Connection) -> Result<()> {
    let layout = Layout::read(from, name, true)?;
    layout.delete_keys(to, &keys.old)?;
    let (mut select, mut insert) = (layout.select_by_key(from)?, layout.insert(to)?);
    for key in &keys.new {
        let mut rows = select.query(rusqlite::params_from_iter(key.iter().map(maniac_sqlite_host::sql_value)))?;
        let row = rows.next()?.ok_or(rusqlite::Error::QueryReturnedNoRows)?;
        pass(row, &mut insert).map_err(|error| rejected(error.into(), &layout, &layout.describe(row)))?;
    }
    Ok(())
}

fn rejected(error: MigrateError, layout: &Layout, row: &str) -> MigrateError {
    if error.kind() == Kind::Input {
        MigrateError::Rejected { table: layout.name.clone(), row: row.to_owned(), reason: error.to_string() }
    } else {
        error
    }
}

/// Returns the rows of `sqlite_stat1`: table, index and figures.
fn statistics(db: &Connection) -> rusqlite::Result<Vec<(String, Option<String>, String)>> {
    if !db.prepare("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_stat1'")?.exists([])? {
        return Ok(Vec::new());
    }
    db.prepare("SELECT tbl, idx, stat FROM sqlite_stat1")?.query_map([], |row| row.try_into())?.collect()
}
