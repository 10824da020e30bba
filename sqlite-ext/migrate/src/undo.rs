//! Carries the writes since a cutover back to the old schema.
//!
//! A script has no inverse, so each row is converted by the names of its columns. The result counts
//! only if the script, run on it, gives back exactly the row that the application wrote.
//!
//! `head` is the source's current state. A table's `input` is its layout before the script, and its
//! `output` the one after it.

use std::collections::{HashMap, HashSet};

use maniac_merge::{Conflict, Kind};
use maniac_sql::{Joined, Name, sql};
use maniac_sqlite_host::{Connection, encoded, is_constraint, sql_value};
use rusqlite::params_from_iter;

use crate::changes::{ChangedKeys, Changes};
use crate::error::Result;
use crate::foreign_keys::{CheckedKey, DELETED, INSERTED, References};
use crate::layout::{HiddenRowids, Key, Layout, counters, pass, record};
use crate::plan::Plan;
use crate::replay::copy_changes;
use crate::scratch::{HEADER_FIELDS, MAX_ROWS, Migrated, header_field};
use crate::slice::slice;

/// The databases of a rollback. `target` has a transaction open.
pub(crate) struct Undo<'u> {
    pub plan: &'u Plan,
    /// The source just after the cutover.
    pub cutover: &'u Connection,
    pub head: &'u Connection,
    /// Starts as the source just before the cutover.
    pub target: &'u Connection,
}

/// The changes of a table whose rows have the same keys in both schemas.
struct Conversion<'c> {
    input: &'c Layout,
    output: &'c Layout,
    keys: &'c ChangedKeys,
    /// The keys of the rows that cannot be converted exactly.
    lost_keys: Vec<&'c Key>,
}

impl Undo<'_> {
    /// Returns the writes that cannot be kept. `changes` lead from `cutover` to `head`.
    pub(crate) fn run(&self, changes: &Changes) -> Result<Vec<Conflict>> {
        let mut lost = Vec::new();
        let mut conversions = Vec::new();
        let mut others = Vec::new();
        let foreign_keys = CheckedKey::all(self.head, self.target, &self.plan.changed)?;
        let mut references = References::new(&foreign_keys);

        // A row's result can depend on other tables, so the old rows are verified before all
        // writes, and the new ones after them.
        for (name, keys) in changes {
            let table = Name::from(name);
            // Only a table whose rows correspond one to one, by the same key, can be converted.
            if let Some(input) = self.plan.inputs.get(&table)
                && let Some(output) = self.plan.outputs.get(&table)
                && !output.is_whole
                && has_same_key(input, &output.layout)
            {
                references.count_keys(self.target, name, &keys.old, DELETED)?;
                let lost_keys = self.inexact(&output.layout, &keys.old, self.cutover)?;
                conversions.push(Conversion {
                    input,
                    output: &output.layout,
                    keys,
                    lost_keys,
                });
            } else {
                others.push((name, keys));
            }
        }

        // Of the other tables, only those that the script has not changed can take their writes.
        for (name, keys) in others {
            let reason = if self.plan.changed.contains(&Name::from(name)) {
                "the rows of this table have no counterpart in the old schema".to_owned()
            } else {
                references.count_keys(self.target, name, &keys.old, DELETED)?;
                match copy_changes(name, keys, self.head, self.target) {
                    Ok(()) => continue,
                    // The old schema rejects one of the rows, which is a conflict and not a
                    // failure.
                    Err(error) if error.kind() == maniac_base::Kind::Input => error.to_string(),
                    Err(error) => return Err(error),
                }
            };
            lost.extend(self.list(name, keys.old.iter().chain(&keys.new).collect(), &reason)?);
        }

        for conversion in &mut conversions {
            let moved = self.convert(conversion.input, conversion.output, conversion.keys)?;
            conversion.lost_keys.extend(moved);
        }
        for Conversion {
            output,
            keys,
            mut lost_keys,
            ..
        } in conversions
        {
            lost_keys.extend(self.inexact(output, &keys.new, self.head)?);
            lost.extend(self.list(
                &output.name,
                lost_keys,
                "the script cannot produce this row from a row of the old table",
            )?);
        }

        self.carry_settings()?;
        if lost.is_empty() {
            self.orphans(changes, references)
        } else {
            Ok(lost)
        }
    }

    /// Lists the rows that only the rollback would leave without a parent, because it brings back
    /// a row or a foreign key. `references` has counted the old versions of the changed rows.
    fn orphans(&self, changes: &Changes, mut references: References<'_>) -> Result<Vec<Conflict>> {
        for (name, keys) in changes {
            references.count_keys(self.target, name, &keys.new, INSERTED)?;
        }
        let current = CheckedKey::declared(self.head)?;
        let mut conflicts = Vec::new();
        for orphan in references.orphans(self.target)? {
            let is_orphan_already = current.contains(orphan.key) && orphan.is_also_in(self.head)?;
            if !is_orphan_already {
                let reason = format!(
                    "in the old schema, {}; insert that parent row",
                    orphan.reason()
                );
                conflicts.push(Conflict::new(
                    Kind::ForeignKey,
                    &orphan.table(),
                    orphan.row.clone(),
                    Some(reason),
                ));
            }
        }
        Ok(conflicts)
    }

    /// Writes the changes of one table, and returns the keys that may belong to another row.
    fn convert<'k>(
        &self,
        input: &Layout,
        output: &Layout,
        keys: &'k ChangedKeys,
    ) -> Result<Vec<&'k Key>> {
        let old: HashSet<_> = keys.old.iter().map(encoded).collect();
        let new: HashSet<_> = keys.new.iter().map(encoded).collect();
        input.delete_keys(
            self.target,
            keys.old.iter().filter(|key| !new.contains(&encoded(*key))),
        )?;

        // Pair the old columns with the new ones by name. A column that has only changed its name
        // is at the same position.
        let before = input.values();
        let after = output.values();
        let mut to = Vec::new();
        let mut from = Vec::new();
        for (n, name) in before.iter().enumerate() {
            let counterpart = if after.contains(name) {
                name
            } else if before.len() == after.len() && !before.contains(&after[n]) {
                &after[n]
            } else {
                continue;
            };
            to.push(name.clone());
            from.push(counterpart.clone());
        }
        // Only the values of a column that the script has dropped could end up in the wrong row.
        let moved = if to.len() < before.len() {
            self.possibly_moved(output, keys)?
        } else {
            Vec::new()
        };

        let table = input.quoted_name();
        // The first parameters are the key, which only the UPDATE uses, and the values follow.
        let key_count = input.key().len();
        let marks = (1..=to.len())
            .map(|n| sql!("?{}", key_count + n))
            .joined(", ");
        let to = to.iter().joined(", ");
        let columns = output.key().iter().chain(&from).joined(", ");
        let mut select = self.head.prepare(&sql!(
            "SELECT {columns} FROM {table} WHERE {}",
            output.has_key()
        ))?;
        let mut insert = self
            .target
            .prepare(&sql!("INSERT OR ABORT INTO {table}({to}) VALUES ({marks})"))?;
        let mut update = self.target.prepare(&sql!(
            "UPDATE OR ABORT {table} SET ({to}) = ({marks}) WHERE {}",
            input.has_key()
        ))?;

        for key in &keys.new {
            let write = if old.contains(&encoded(key)) {
                &mut update
            } else {
                &mut insert
            };
            let parameters = params_from_iter(key.iter().map(sql_value));
            // `pass` runs the write with the selected values. Ignore a constraint's error, because
            // the verification finds the row that it rejected.
            if let Err(error) = select.query_row(parameters, |row| pass(row, write))
                && !is_constraint(&error)
            {
                return Err(error.into());
            }
        }
        Ok(moved)
    }

    /// Returns the hidden rowids that may now belong to another row, as after VACUUM. The values of
    /// a dropped column would stay with the rowid.
    fn possibly_moved<'k>(&self, table: &Layout, keys: &'k ChangedKeys) -> Result<Vec<&'k Key>> {
        // Without a hidden rowid, the key is the row's own, and cannot move.
        if !table.copies_rowid {
            return Ok(Vec::new());
        }
        let mut before = HashMap::new();
        for key in &keys.old {
            before.insert(encoded(key), table.describe_key(self.cutover, key)?);
        }

        // A row may have moved if its rowid had another identity, or its identity another rowid.
        let identities: HashSet<&String> = before.values().collect();
        let mut moved = Vec::new();
        for key in &keys.new {
            let identity = table.describe_key(self.head, key)?;
            let may_have_moved = match before.get(&encoded(key)) {
                Some(old_identity) => *old_identity != identity,
                None => identities.contains(&identity),
            };
            if may_have_moved {
                moved.push(key);
            }
        }
        Ok(moved)
    }

    /// Returns the keys whose rows in `target` do not migrate to exactly their rows in `expected`.
    fn inexact<'k>(
        &self,
        output: &Layout,
        keys: &'k [Key],
        expected: &Connection,
    ) -> Result<Vec<&'k Key>> {
        let mut inexact = Vec::new();
        let name = &output.name;
        let mut select_expected = output.select_by_key(expected)?;
        for keys in keys.chunks(MAX_ROWS) {
            // Add the rows that the script needs to migrate these.
            let rows = slice(
                self.plan,
                &[self.target],
                keys.iter().map(|key| (name, key)).collect(),
            )?;
            let migrated = match Migrated::new(self.plan, self.target, &rows) {
                Ok(migrated) => migrated,
                Err(error) if error.kind() == maniac_base::Kind::Input => {
                    // The script rejects one of these rows, so none of them is verified.
                    inexact.extend(keys);
                    continue;
                }
                Err(error) => return Err(error),
            };
            // The row would also produce rows in another table, which are not compared here.
            if self.fills_other_table(&migrated, name) {
                inexact.extend(keys);
                continue;
            }

            let mut select_migrated = output.select_by_key(&migrated)?;
            for key in keys {
                if record(&mut select_migrated, key)? != record(&mut select_expected, key)? {
                    inexact.push(key);
                }
            }
        }
        Ok(inexact)
    }

    /// Returns true if the script has put rows into another table that `input` feeds, or if that
    /// cannot be read.
    fn fills_other_table(&self, migrated: &Connection, input: &Name) -> bool {
        let others = self
            .plan
            .outputs
            .iter()
            .filter(|(name, table)| *name != input && table.sources.contains(input));
        others
            .map(|(_, table)| table.layout.select_all(migrated))
            .any(|select| select.and_then(|mut rows| rows.exists([])) != Ok(false))
    }

    /// Returns one conflict for each distinct key.
    fn list(&self, table: &str, mut keys: Vec<&Key>, reason: &str) -> Result<Vec<Conflict>> {
        let layout = Layout::read(self.head, table, HiddenRowids::Kept)?;
        let mut seen = HashSet::new();
        keys.retain(|key| seen.insert(encoded(*key)));
        let conflict = |key: &Key| {
            // A deleted row exists only at the cutover.
            let key = layout
                .describe_key(self.head, key)
                .or_else(|_| layout.describe_key(self.cutover, key))?;
            Ok(Conflict::new(
                Kind::Data,
                table,
                key,
                Some(reason.to_owned()),
            ))
        };
        keys.into_iter().map(conflict).collect()
    }

    /// Keeps the header fields that have changed since, and lets no counter decrease.
    fn carry_settings(&self) -> rusqlite::Result<()> {
        for name in HEADER_FIELDS {
            if header_field(self.head, name)? != header_field(self.cutover, name)? {
                self.target
                    .pragma_update(None, name, header_field(self.head, name)?)?;
            }
        }

        let target_counters = counters(self.target)?;
        let head_counters = counters(self.head)?;
        // The old schema has no table with AUTOINCREMENT.
        if target_counters.is_none() {
            return Ok(());
        }
        for counter in head_counters.unwrap_or_default() {
            self.target.execute(
                "UPDATE main.sqlite_sequence SET seq = ?2 WHERE name = ?1 AND seq < ?2",
                counter,
            )?;
        }
        Ok(())
    }
}

/// Returns true if a key means the same row before and after the script.
fn has_same_key(input: &Layout, output: &Layout) -> bool {
    output.has_stable_key()
        && input.key() == output.key()
        && input.id.is_some() == output.id.is_some()
}
