//! Notices that an undo has run before, where no constraint would stop it from restoring its rows
//! a second time. That is so for rows without a key, and for rows that get new ids.
//!
//! The undo of a followed file is an ordinary transaction, so only the inserted values show it.
//! Children are often equal by chance, as the default settings of two users are. A child therefore
//! counts only if its parent is not a new, different row.
//!
//! A *followed file* is an application's SQLite file whose commits a store records. A row's
//! *fingerprint* is a checksum of its values without its id and its references. `diff.theirs` has
//! the changes of the undo, and `keys` knows which columns refer to ids.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use maniac_base::{Version, checksum};
use maniac_changeset::{Change, Op, TableHeader};
use maniac_history::columns;
use maniac_sqlite_format::{Schema, Table, TableKind};
use maniac_sqlite_host::private_connection::to_snapshot;

use crate::constraints::{self, has_unique_key};
use crate::error::Result;
use crate::planner::diff::Diff;
use crate::planner::rows::reused_keys::{ReusedKeys, RowId};
use crate::rules::Rules;

/// A later insert that has the values of a restored row.
struct Lookalike {
    version: Version,
    fingerprint: u64,
    parents: Vec<RowId>,
}

/// The rows that an undo restores, and the later inserts that resemble them.
pub(crate) struct Repetition {
    /// The schema of the undo's changes.
    schema: Arc<Schema>,
    /// The tables in which no constraint keeps a second run from restoring the rows again.
    repeatable: HashSet<String>,
    /// The fingerprints of their restored rows, with true if one copy suggests an earlier undo.
    restored: HashMap<u64, bool>,
    /// The tables that those rows refer to.
    parent_tables: HashSet<String>,
    /// The number of their parents that the undo restores to other tables.
    other_parents: usize,
    /// The lower-case table and columns of each unique key.
    unique_keys: Vec<(String, Vec<String>)>,
    /// The checksums of the unique keys of the restored rows.
    restored_keys: HashSet<u64>,
    lookalikes: Vec<Lookalike>,
    /// The later rows of `parent_tables` that are no restored row, by their values or a unique key.
    new_parents: HashSet<RowId>,
}

impl Repetition {
    /// Reads the rows that the undo restores. Returns `None` if it cannot restore any twice.
    /// `has_new_ids` is true if restored rows get new ids where theirs are taken.
    pub(crate) fn read(
        diff: &Diff<'_>,
        keys: &ReusedKeys,
        has_new_ids: bool,
    ) -> Result<Option<Repetition>> {
        let schema = &diff.schemas.theirs;
        let is_repeatable = |table: &&Arc<Table>| {
            let gets_any_id = table.key.is_empty() || (table.rowid_alias.is_some() && has_new_ids);
            table.kind == TableKind::Ordinary && gets_any_id && !has_unique_key(schema, &table.name)
        };
        let repeatable = schema.tables.iter().filter(is_repeatable);
        let mut repetition = Repetition {
            schema: schema.clone(),
            repeatable: repeatable.map(|table| table.name.clone()).collect(),
            restored: HashMap::new(),
            parent_tables: HashSet::new(),
            other_parents: 0,
            unique_keys: Vec::new(),
            restored_keys: HashSet::new(),
            lookalikes: Vec::new(),
            new_parents: HashSet::new(),
        };

        let mut parents = HashSet::new();
        diff.theirs.for_each(&mut |header, change| {
            if let Some(fingerprint) = repetition.fingerprint(keys, schema, &header, &change) {
                let has_key = schema
                    .table(header.name)
                    .is_some_and(|table| !table.key.is_empty());
                // Rows without a key, and children, are often equal by chance, so one copy proves
                // nothing.
                let is_distinctive = has_key && !keys.has_references(header.name);
                repetition.restored.insert(fingerprint, is_distinctive);
                parents.extend(keys.parents(&header, &change));
            }
        })?;
        if repetition.restored.is_empty() {
            return Ok(None);
        }
        if !parents.is_empty() {
            repetition.read_parents(diff, &parents)?;
        }
        Ok(Some(repetition))
    }

    /// Notes the tables and the unique keys of the parents that the undo restores too.
    fn read_parents(&mut self, diff: &Diff<'_>, parents: &HashSet<RowId>) -> Result<()> {
        let [.., restored] = diff.snapshots;
        let constraints = constraints::read(&to_snapshot(restored)?, restored, &Rules::default())?;
        self.unique_keys = constraints.unique_keys;
        self.parent_tables = parents.iter().map(|(table, _)| table.clone()).collect();
        diff.theirs.for_each(&mut |header, change| {
            let row = (header.name.to_owned(), change.key(&header));
            if change.op == Op::Insert && parents.contains(&row) {
                let unique_keys = self.unique_keys_of(&diff.schemas.theirs, &header, &change);
                self.restored_keys.extend(unique_keys);
                if !self.repeatable.contains(header.name) {
                    self.other_parents += 1;
                }
            }
        })
    }

    /// Examines a later change, whose table is in `schema`.
    pub(crate) fn add(
        &mut self,
        keys: &ReusedKeys,
        schema: &Schema,
        header: &TableHeader<'_>,
        change: &Change<'_>,
        version: Version,
    ) {
        if let Some(fingerprint) = self.fingerprint(keys, schema, header, change)
            && self.restored.contains_key(&fingerprint)
        {
            let parents = keys.parents(header, change).collect();
            self.lookalikes.push(Lookalike {
                version,
                fingerprint,
                parents,
            });
        } else if change.op == Op::Insert && self.parent_tables.contains(header.name) {
            // A parent with the unique key of a restored row is that row, and not a new one.
            let unique_keys = self.unique_keys_of(schema, header, change);
            let is_restored = unique_keys
                .iter()
                .any(|key| self.restored_keys.contains(key));
            if !is_restored {
                self.new_parents
                    .insert((header.name.to_owned(), change.key(header)));
            }
        }
    }

    /// Returns a version that has inserted a distinctive restored row, or most of all of them.
    pub(crate) fn earlier_undo(&self) -> Option<Version> {
        let mut copies = BTreeMap::<Version, HashSet<u64>>::new();
        for row in &self.lookalikes {
            let has_new_parent = row
                .parents
                .iter()
                .any(|parent| self.new_parents.contains(parent));
            if !has_new_parent {
                copies
                    .entry(row.version)
                    .or_default()
                    .insert(row.fingerprint);
            }
        }
        let restored_rows = self.restored.len() + self.other_parents;
        let (version, _) = copies.into_iter().find(|(_, rows)| {
            2 * rows.len() > restored_rows || rows.iter().any(|row| self.restored[row])
        })?;
        Some(version)
    }

    /// Returns a checksum of an insert into a repeatable table, without its id and its references.
    fn fingerprint(
        &self,
        keys: &ReusedKeys,
        schema: &Schema,
        header: &TableHeader<'_>,
        change: &Change<'_>,
    ) -> Option<u64> {
        if change.op != Op::Insert || !self.repeatable.contains(header.name) {
            return None;
        }
        let table = self.schema.table(header.name)?;
        Some(keys.fingerprint(table, &columns(schema, header), change))
    }

    /// Returns a checksum for each unique key of an inserted row.
    fn unique_keys_of(
        &self,
        schema: &Schema,
        header: &TableHeader<'_>,
        insert: &Change<'_>,
    ) -> Vec<u64> {
        let names = columns(schema, header);
        let mut checksums = Vec::new();
        for (table, key) in &self.unique_keys {
            if table.eq_ignore_ascii_case(header.name) {
                let mut bytes = table.as_bytes().to_vec();
                for (name, field) in names.iter().zip(insert.keyed().fields()) {
                    if key.contains(&name.to_ascii_lowercase()) {
                        bytes.extend(field.bytes());
                    }
                }
                checksums.push(checksum(&bytes));
            }
        }
        checksums
    }
}
