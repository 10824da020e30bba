//! Finds the keys that have passed to another row, which a net difference shows as an update.

use std::collections::HashMap;

use maniac_base::{Value, Version, checksum};
use maniac_changeset::{Change, Op, TableHeader, push_value};
use maniac_sqlite_format::{Schema, Table, has_keyword};
use maniac_sqlite_host::ForeignKey;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use crate::column_names::likely_references;
use crate::error::Result;
use crate::rules::Rules;

/// A table's name, and the encoded key of a row.
pub(crate) type RowId = (String, Vec<u8>);

pub(crate) struct ReusedKeys {
    /// For each table, its references to automatic ids: the field counted from the last, and the parent.
    references: HashMap<String, Vec<(usize, String)>>,
    /// The checksum of each deleted row, and the version that has put another row in its place.
    deleted: HashMap<RowId, (u64, Option<Version>)>,
}

impl ReusedKeys {
    pub(crate) fn new(snapshot: &Snapshot, schema: &Schema, rules: &Rules) -> Result<ReusedKeys> {
        let mut keys = ReusedKeys {
            references: HashMap::new(),
            deleted: HashMap::new(),
        };
        if rules.references(schema).next().is_none()
            && !schema
                .tables
                .iter()
                .any(|table| has_keyword(&table.sql, "references"))
        {
            return Ok(keys);
        }
        for ForeignKey {
            child,
            parent,
            columns,
            ..
        } in rules.foreign_keys(&to_snapshot(snapshot)?, schema)?
        {
            if let ([(from, Some(to))], Some(child), Some(parent)) =
                (&columns[..], schema.table(&child), schema.table(&parent))
                && parent
                    .rowid_alias
                    .is_some_and(|id| parent.columns[id].name.eq_ignore_ascii_case(to))
                && let Some(field) = child
                    .changeset_columns()
                    .position(|(_, column)| column.name.eq_ignore_ascii_case(from))
            {
                let reference = (
                    child.changeset_columns().count() - field,
                    parent.name.clone(),
                );
                keys.references
                    .entry(child.name.clone())
                    .or_default()
                    .push(reference);
            }
        }
        Ok(keys)
    }

    /// Adds the undeclared columns that are named like references. They can only cause conflicts.
    pub(crate) fn guess_references(&mut self, schema: &Schema) {
        for (table, field, parent) in likely_references(schema) {
            let known = self.references.entry(table.name.clone()).or_default();
            let from_end = table.changeset_columns().count() - field;
            known.extend(
                known
                    .iter()
                    .all(|(at, _)| *at != from_end)
                    .then(|| (from_end, parent.name.clone())),
            );
        }
    }

    pub(crate) fn has_references(&self, table: &str) -> bool {
        self.references.contains_key(table)
    }

    /// Returns the rows to which a change writes a reference.
    pub(crate) fn parents(
        &self,
        header: &TableHeader<'_>,
        change: &Change<'_>,
    ) -> impl Iterator<Item = RowId> {
        self.references
            .get(header.name)
            .into_iter()
            .flatten()
            .filter_map(|(from_end, parent)| {
                let value = change
                    .new?
                    .values()
                    .nth(header.columns().checked_sub(*from_end)?)??;
                let mut key = Vec::new();
                push_value(
                    &mut key,
                    &Value::Integer(
                        value
                            .as_integer()
                            .or_else(|| value.as_str()?.parse().ok())?,
                    ),
                );
                Some((parent.clone(), key))
            })
    }

    /// Returns a checksum of an inserted row without its id and its references to ids. Only the columns
    /// that `table` has count, and `names` are those of the change.
    pub(crate) fn fingerprint(&self, table: &Table, names: &[String], change: &Change<'_>) -> u64 {
        let references = self.references.get(&table.name);
        let count = table.changeset_columns().count();
        let own = table
            .changeset_columns()
            .enumerate()
            .filter(|(field, (n, _))| {
                table.rowid_alias != Some(*n)
                    && !references
                        .into_iter()
                        .flatten()
                        .any(|(from_end, _)| field + from_end == count)
            });
        let fields = own.filter_map(|(_, (_, column))| {
            change
                .keyed()
                .fields()
                .nth(names.iter().position(|name| *name == column.name)?)
        });
        checksum(&Vec::from_iter(
            fields
                .flat_map(|field| field.bytes())
                .chain(table.name.as_bytes())
                .copied(),
        ))
    }

    /// Records a change. A row that comes back with the same values, as by a revert, is the same row.
    pub(crate) fn add(&mut self, row: &RowId, change: &Change<'_>, version: Version) {
        let sum = checksum(change.keyed().bytes());
        match (change.op, self.deleted.get_mut(row)) {
            (Op::Delete, None) => drop(self.deleted.insert(row.clone(), (sum, None))),
            (Op::Delete, Some((_, reused))) => *reused = None,
            (Op::Insert, Some((original, _))) if *original == sum => drop(self.deleted.remove(row)),
            (Op::Insert, Some((_, reused))) => *reused = Some(version),
            _ => {}
        }
    }

    /// Records that an id means another row in `version`, unless the log has shown that already.
    pub(crate) fn reassign(&mut self, table: &str, id: i64, version: Version) {
        let mut key = Vec::new();
        push_value(&mut key, &Value::Integer(id));
        let (_, reused) = self.deleted.entry((table.to_owned(), key)).or_default();
        reused.get_or_insert(version);
    }

    /// Returns the version since which the key belongs to another row.
    pub(crate) fn reused_by(&self, row: &RowId) -> Option<Version> {
        self.deleted.get(row)?.1
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.deleted.values().all(|(_, reused)| reused.is_none())
    }
}
