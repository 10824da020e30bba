//! Carries the writes since a cutover back to the old schema.
//!
//! A script has no inverse, so each row is converted by the names of its columns. The result counts
//! only if the script, run on it, gives back exactly the row that the application wrote.

use std::collections::{HashMap, HashSet};

use maniac_changeset::push_value;
use maniac_merge::{Conflict, Kind};
use maniac_sqlite_host::{base_value, is_constraint, sql_value};
use rusqlite::{Connection, OptionalExtension, Statement, params_from_iter};

use crate::changes::{ChangedKeys, Changes};
use crate::error::Result;
use crate::layout::{Key, Layout, pass, values_of};
use crate::plan::{Plan, PlannedTable};
use crate::replay::copy_changes;
use crate::scratch::{HEADER_FIELDS, InputRow, MAX_ROWS, Migrated, counters, header_field};

/// The databases of a rollback. `target` has a transaction open.
pub struct Undo<'u> {
    pub plan: &'u Plan,
    /// The source just after the cutover.
    pub cutover: &'u Connection,
    pub head: &'u Connection,
    /// Starts as the source just before the cutover.
    pub target: &'u Connection,
}

impl Undo<'_> {
    /// Returns the writes that cannot be kept. `changes` lead from `cutover` to `head`.
    pub fn run(&self, changes: &Changes) -> Result<Vec<Conflict>> {
        let mut lost = Vec::new();
        for (name, keys) in changes {
            let lowercase = name.to_ascii_lowercase();
            let (input, output) = (self.plan.inputs.get(&lowercase), self.plan.outputs.get(&lowercase));
            let all = || keys.old.iter().chain(&keys.new).collect();
            let (failed, reason): (Vec<&Key>, String) = match (input, output) {
                (_, None) => match copy_changes(name, keys, self.head, self.target) {
                    Err(error) if error.kind() == maniac_base::Kind::Input => (all(), error.to_string()),
                    copied => (copied.map(|()| Vec::new())?, String::new()),
                },
                (Some(input), Some(output)) if !output.is_whole && has_same_key(&input.layout, &output.layout) => (
                    self.convert(input, &output.layout, keys)?,
                    "the script cannot produce this row from a row of the old table".into(),
                ),
                _ => (all(), "the rows of this table have no counterpart in the old schema".into()),
            };
            lost.extend(self.list(name, failed, &reason)?);
        }
        self.carry_settings()?;
        Ok(lost)
    }

    /// Writes the changes of one table, and returns the keys for which the result is not exact.
    fn convert<'k>(&self, input: &'k PlannedTable, output: &Layout, keys: &'k ChangedKeys) -> Result<Vec<&'k Key>> {
        let mut failed = self.inexact(input, output, &keys.old, self.cutover)?;
        let (old, new): (HashSet<_>, HashSet<_>) =
            (keys.old.iter().map(encoded).collect(), keys.new.iter().map(encoded).collect());
        input.layout.delete_keys(self.target, keys.old.iter().filter(|key| !new.contains(&encoded(key))))?;
        let (before, after) = (input.layout.values(), output.values());
        // A column that has only changed its name is at the same position.
        let counterpart = |(n, name): (usize, &String)| {
            let renamed = after.get(n).filter(|other| before.len() == after.len() && !before.contains(other));
            Some((name.clone(), after.iter().find(|other| *other == name).or(renamed)?.clone()))
        };
        let (to, from): (Vec<String>, Vec<String>) = before.iter().enumerate().filter_map(counterpart).unzip();
        if to.len() < before.len() {
            failed.extend(self.possibly_moved(output, keys)?);
        }
        let (table, key_count) = (input.layout.quoted_name(), input.layout.key().len());
        let marks = Vec::from_iter((1..=to.len()).map(|n| format!("?{}", key_count + n))).join(", ");
        let (to, columns) = (to.join(", "), [output.key(), from].concat().join(", "));
        let mut select = self.head.prepare(&format!("SELECT {columns} FROM {table} WHERE {}", output.has_key()))?;
        let mut insert = self.target.prepare(&format!("INSERT OR ABORT INTO {table}({to}) VALUES ({marks})"))?;
        let mut update = self
            .target
            .prepare(&format!("UPDATE OR ABORT {table} SET ({to}) = ({marks}) WHERE {}", input.layout.has_key()))?;
        for key in &keys.new {
            let write = if old.contains(&encoded(key)) { &mut update } else { &mut insert };
            // The comparison below finds a row that a constraint has rejected.
            match select.query_row(params_from_iter(key.iter().map(sql_value)), |row| pass(row, write)) {
                Err(error) if is_constraint(&error) => {}
                written => drop(written?),
            }
        }
        failed.extend(self.inexact(input, output, &keys.new, self.head)?);
        Ok(failed)
    }

    /// Returns the hidden rowids that may now belong to another row, as after VACUUM. The values of
    /// a dropped column would stay with the rowid.
    fn possibly_moved<'k>(&self, table: &Layout, keys: &'k ChangedKeys) -> Result<Vec<&'k Key>> {
        let (mut before, mut moved) = (HashMap::new(), Vec::new());
        for key in keys.old.iter().filter(|_| table.has_hidden_key()) {
            before.insert(encoded(key), table.describe_key(self.cutover, key)?);
        }
        let identities: HashSet<&String> = before.values().collect();
        for key in keys.new.iter().filter(|_| table.has_hidden_key()) {
            let now = table.describe_key(self.head, key)?;
            moved.extend(before.get(&encoded(key)).map_or(identities.contains(&now), |old| *old != now).then_some(key));
        }
        Ok(moved)
    }

    /// Returns the keys whose rows in `target` do not migrate to exactly their rows in `expected`.
    fn inexact<'k>(
        &self,
        input: &'k PlannedTable,
        output: &Layout,
        keys: &'k [Key],
        expected: &Connection,
    ) -> Result<Vec<&'k Key>> {
        let (mut failed, mut stored, mut wanted) =
            (Vec::new(), input.layout.select_by_key(self.target)?, output.select_by_key(expected)?);
        for keys in keys.chunks(MAX_ROWS) {
            let mut rows: Vec<InputRow<'_>> = Vec::new();
            for key in keys {
                rows.extend(record(&mut stored, key)?.map(|_| (input, key)));
            }
            let migrated = match Migrated::new(self.plan, self.target, &rows) {
                Err(error) if error.kind() == maniac_base::Kind::Input => None,
                migrated => Some(migrated?),
            };
            let Some(migrated) = migrated.filter(|migrated| !self.fills_other_table(migrated, output)) else {
                failed.extend(keys);
                continue;
            };
            let mut found = output.select_by_key(&migrated)?;
            for key in keys {
                failed.extend((record(&mut found, key)? != record(&mut wanted, key)?).then_some(key));
            }
        }
        Ok(failed)
    }

    fn fills_other_table(&self, migrated: &Connection, output: &Layout) -> bool {
        let mut others = self.plan.outputs.values().filter(|table| !table.is_whole && table.layout.name != output.name);
        others.any(|table| table.layout.select_all(migrated).and_then(|mut rows| rows.exists([])) != Ok(false))
    }

    fn list(&self, table: &str, mut keys: Vec<&Key>, reason: &str) -> Result<Vec<Conflict>> {
        let (layout, mut seen) = (Layout::read(self.head, table, true)?, HashSet::new());
        keys.retain(|key| seen.insert(encoded(key)));
        let conflict = |key: &Key| {
            let key = layout.describe_key(self.head, key).or_else(|_| layout.describe_key(self.cutover, key))?;
            Ok(Conflict::new(Kind::Data, table, key, Some(reason.to_owned())))
        };
        keys.into_iter().map(conflict).collect()
    }

    /// Keeps the header fields that have changed since, and lets no counter decrease.
    fn carry_settings(&self) -> rusqlite::Result<()> {
        for name in HEADER_FIELDS {
            if header_field(self.head, name)? != header_field(self.cutover, name)? {
                self.target.pragma_update(None, name, header_field(self.head, name)?)?;
            }
        }
        for counter in counters(self.target)?.and(counters(self.head)?).into_iter().flatten() {
            self.target.execute("UPDATE main.sqlite_sequence SET seq = ?2 WHERE name = ?1 AND seq < ?2", counter)?;
        }
        Ok(())
    }
}

fn has_same_key(input: &Layout, output: &Layout) -> bool {
    output.has_stable_key() && input.key() == output.key() && input.id.is_some() == output.id.is_some()
}

fn encoded(key: &Key) -> Vec<u8> {
    let mut bytes = Vec::new();
    key.iter().for_each(|value| push_value(&mut bytes, value));
    bytes
}

/// Returns the encoded row with this key, if there is one.
fn record(select: &mut Statement<'_>, key: &Key) -> rusqlite::Result<Option<Vec<u8>>> {
    let encode =
        |row: &rusqlite::Row<'_>| Ok(encoded(&values_of(row).map(|value| base_value(value).into_owned()).collect()));
    select.query_row(params_from_iter(key.iter().map(sql_value)), encode).optional()
}
