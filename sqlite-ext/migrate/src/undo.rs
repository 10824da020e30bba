//! Carries the writes since a cutover back to the old schema.
//!
//! A script has no inverse, so each row is converted by the names of its columns. The result counts
//! only if the script, run on it, gives back exactly the row that the application wrote.

use std::collections::{HashMap, HashSet};

use maniac_merge::{Conflict, Kind};
use maniac_sqlite_host::{encoded, is_constraint, sql_value};
use rusqlite::{Connection, params_from_iter};

use crate::changes::{ChangedKeys, Changes};
use crate::error::Result;
use crate::foreign_keys::{CheckedKey, References};
use crate::layout::{Key, Layout, counters, pass, record};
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

impl Undo<'_> {
    /// Returns the writes that cannot be kept. `changes` lead from `cutover` to `head`.
    pub(crate) fn run(&self, changes: &Changes) -> Result<Vec<Conflict>> {
        let mut lost = Vec::new();
        let mut converted = Vec::new();
        let mut others = Vec::new();
        let foreign_keys = CheckedKey::all(self.head, self.target, &self.plan.changed)?;
        let mut references = References::new(&foreign_keys);
        // A row's result can depend on other tables, so the old rows are verified before all
        // writes, and the new ones after them.
        for (name, keys) in changes {
            let lowercase = name.to_ascii_lowercase();
            match (
                self.plan.inputs.get(&lowercase),
                self.plan.outputs.get(&lowercase),
            ) {
                (Some(input), Some(output))
                    if !output.is_whole && has_same_key(input, &output.layout) =>
                {
                    references.count_keys(self.target, name, &keys.old, -1)?;
                    converted.push((
                        input,
                        &output.layout,
                        keys,
                        self.inexact(&output.layout, &keys.old, self.cutover)?,
                    ));
                }
                _ => others.push((name, keys, self.plan.changed.contains(&lowercase))),
            }
        }
        for (name, keys, is_changed) in others {
            if !is_changed {
                references.count_keys(self.target, name, &keys.old, -1)?;
            }
            let reason = match (!is_changed)
                .then(|| copy_changes(name, keys, self.head, self.target))
            {
                None => "the rows of this table have no counterpart in the old schema".to_owned(),
                Some(Err(error)) if error.kind() == maniac_base::Kind::Input => error.to_string(),
                Some(Err(error)) => return Err(error),
                Some(Ok(())) => continue,
            };
            lost.extend(self.list(name, keys.old.iter().chain(&keys.new).collect(), &reason)?);
        }
        for (input, output, keys, failed) in &mut converted {
            failed.extend(self.convert(input, output, keys)?);
        }
        for (_, output, keys, mut failed) in converted {
            failed.extend(self.inexact(output, &keys.new, self.head)?);
            lost.extend(self.list(
                &output.name,
                failed,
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
        for (name, keys) in changes.iter() {
            references.count_keys(self.target, name, &keys.new, 1)?;
        }
        let current = CheckedKey::declared(self.head)?;
        let mut conflicts = Vec::new();
        for orphan in references.orphans(self.target)? {
            if !(current.contains(orphan.key) && orphan.is_also_in(self.head)?) {
                let reason = format!(
                    "in the old schema, {}; insert that parent row",
                    orphan.reason()
                );
                conflicts.push(Conflict::new(
                    Kind::ForeignKey,
                    orphan.table(),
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
        let before = input.values();
        let after = output.values();
        // A column that has only changed its name is at the same position.
        let counterpart = |(n, name): (usize, &String)| {
            let renamed = after
                .get(n)
                .filter(|other| before.len() == after.len() && !before.contains(other));
            Some((
                name.clone(),
                after
                    .iter()
                    .find(|other| *other == name)
                    .or(renamed)?
                    .clone(),
            ))
        };
        let (to, from): (Vec<String>, Vec<String>) =
            before.iter().enumerate().filter_map(counterpart).unzip();
        let moved = if to.len() < before.len() {
            self.possibly_moved(output, keys)?
        } else {
            Vec::new()
        };
        let table = input.quoted_name();
        let key_count = input.key().len();
        let marks =
            Vec::from_iter((1..=to.len()).map(|n| format!("?{}", key_count + n))).join(", ");
        let to = to.join(", ");
        let columns = [output.key(), from].concat().join(", ");
        let mut select = self.head.prepare(&format!(
            "SELECT {columns} FROM {table} WHERE {}",
            output.has_key()
        ))?;
        let mut insert = self.target.prepare(&format!(
            "INSERT OR ABORT INTO {table}({to}) VALUES ({marks})"
        ))?;
        let mut update = self.target.prepare(&format!(
            "UPDATE OR ABORT {table} SET ({to}) = ({marks}) WHERE {}",
            input.has_key()
        ))?;
        for key in &keys.new {
            let write = if old.contains(&encoded(key)) {
                &mut update
            } else {
                &mut insert
            };
            // The verification finds a row that a constraint has rejected.
            match select.query_row(params_from_iter(key.iter().map(sql_value)), |row| {
                pass(row, write)
            }) {
                Err(error) if is_constraint(&error) => {}
                written => drop(written?),
            }
        }
        Ok(moved)
    }

    /// Returns the hidden rowids that may now belong to another row, as after VACUUM. The values of
    /// a dropped column would stay with the rowid.
    fn possibly_moved<'k>(&self, table: &Layout, keys: &'k ChangedKeys) -> Result<Vec<&'k Key>> {
        let mut before = HashMap::new();
        let mut moved = Vec::new();
        for key in keys.old.iter().filter(|_| table.copies_rowid) {
            before.insert(encoded(key), table.describe_key(self.cutover, key)?);
        }
        let identities: HashSet<&String> = before.values().collect();
        for key in keys.new.iter().filter(|_| table.copies_rowid) {
            let now = table.describe_key(self.head, key)?;
            moved.extend(
                before
                    .get(&encoded(key))
                    .map_or(identities.contains(&now), |old| *old != now)
                    .then_some(key),
            );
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
        let mut failed = Vec::new();
        let name = output.name.to_ascii_lowercase();
        let mut wanted = output.select_by_key(expected)?;
        for keys in keys.chunks(MAX_ROWS) {
            let rows = slice(
                self.plan,
                &[self.target],
                keys.iter().map(|key| (name.as_str(), key)).collect(),
            )?;
            let migrated = match Migrated::new(self.plan, self.target, &rows) {
                Err(error) if error.kind() == maniac_base::Kind::Input => None,
                migrated => Some(migrated?),
            };
            let Some(migrated) =
                migrated.filter(|migrated| !self.fills_other_table(migrated, &name))
            else {
                failed.extend(keys);
                continue;
            };
            let mut found = output.select_by_key(&migrated)?;
            for key in keys {
                failed
                    .extend((record(&mut found, key)? != record(&mut wanted, key)?).then_some(key));
            }
        }
        Ok(failed)
    }

    fn fills_other_table(&self, migrated: &Connection, input: &str) -> bool {
        let others = self
            .plan
            .outputs
            .iter()
            .filter(|(name, table)| *name != input && table.sources.contains(input));
        others
            .map(|(_, table)| table.layout.select_all(migrated))
            .any(|select| select.and_then(|mut rows| rows.exists([])) != Ok(false))
    }

    fn list(&self, table: &str, mut keys: Vec<&Key>, reason: &str) -> Result<Vec<Conflict>> {
        let layout = Layout::read(self.head, table, true)?;
        let mut seen = HashSet::new();
        keys.retain(|key| seen.insert(encoded(*key)));
        let conflict = |key: &Key| {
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
        for counter in counters(self.target)?
            .and(counters(self.head)?)
            .into_iter()
            .flatten()
        {
            self.target.execute(
                "UPDATE main.sqlite_sequence SET seq = ?2 WHERE name = ?1 AND seq < ?2",
                counter,
            )?;
        }
        Ok(())
    }
}

fn has_same_key(input: &Layout, output: &Layout) -> bool {
    output.has_stable_key()
        && input.key() == output.key()
        && input.id.is_some() == output.id.is_some()
}
