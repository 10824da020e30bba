//! Finds the keys that have passed to another row, which a net difference shows as an update.
//!
//! An undo uses this to keep from writing to the wrong row, or giving a child to the wrong parent.
//! A merge uses it to find the parents that changes refer to.

use std::collections::HashMap;

use maniac_base::{Value, Version, checksum};
use maniac_changeset::{Change, Op, TableHeader, push_value};
use maniac_sqlite_format::{Schema, has_keyword};
use maniac_sqlite_host::ForeignKey;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use crate::column_names::likely_references;
use crate::error::Result;
use crate::rules::Rules;

/// A table's name, and the encoded key of a row.
pub(crate) type RowId = (String, Vec<u8>);

/// Tracks which keys were deleted and then given to another row, and what refers to them.
pub(crate) struct ReusedKeys {
    /// For each table, its references to automatic ids.
    references: HashMap<String, Vec<IdReference>>,
    deleted: HashMap<RowId, DeletedRow>,
}

/// A column that holds the INTEGER PRIMARY KEY of another table.
struct IdReference {
    /// The field, counted from the end of the record, where the last one is 1.
    from_end: usize,
    parent: String,
}

#[derive(Default)]
struct DeletedRow {
    /// The checksum of the row's values.
    checksum: u64,
    /// The version that has put another row in its place.
    reused_by: Option<Version>,
}

impl ReusedKeys {
    /// Finds the references to ids that the schema and the rules declare.
    pub(crate) fn new(snapshot: &Snapshot, schema: &Schema, rules: &Rules) -> Result<ReusedKeys> {
        let mut keys = ReusedKeys {
            references: HashMap::new(),
            deleted: HashMap::new(),
        };
        // Avoid opening a connection if there can be no foreign key.
        let may_have_keys = rules.references(schema).next().is_some()
            || schema
                .tables
                .iter()
                .any(|table| has_keyword(&table.sql, "references"));
        if !may_have_keys {
            return Ok(keys);
        }

        for key in rules.foreign_keys(&to_snapshot(snapshot)?, schema)? {
            let ForeignKey {
                child,
                parent,
                columns,
                ..
            } = key;
            // Only a key of one column that refers to an INTEGER PRIMARY KEY can hold a reused id.
            if let ([(from, Some(to))], Some(child), Some(parent)) =
                (&columns[..], schema.table(&child), schema.table(&parent))
                && parent
                    .rowid_alias
                    .is_some_and(|id| parent.columns[id].name == *to)
                && let Some(field) = child
                    .changeset_columns()
                    .position(|(_, column)| column.name == *from)
            {
                let reference = IdReference {
                    from_end: child.changeset_columns().count() - field,
                    parent: parent.name.to_string(),
                };
                keys.references
                    .entry(child.name.to_string())
                    .or_default()
                    .push(reference);
            }
        }
        Ok(keys)
    }

    /// Adds the undeclared columns that are named like references. They can only cause conflicts.
    pub(crate) fn guess_references(&mut self, schema: &Schema) {
        for (table, field, parent) in likely_references(schema) {
            let references = self.references.entry(table.name.to_string()).or_default();
            let from_end = table.changeset_columns().count() - field;
            if references
                .iter()
                .all(|reference| reference.from_end != from_end)
            {
                references.push(IdReference {
                    from_end,
                    parent: parent.name.to_string(),
                });
            }
        }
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
            .filter_map(|reference| {
                let field = header.columns().checked_sub(reference.from_end)?;
                let value = change.new?.values().nth(field)??;
                // A column without integer affinity may hold the id as text.
                let id = match value.as_integer() {
                    Some(id) => id,
                    None => value.as_str()?.parse().ok()?,
                };
                let mut key = Vec::new();
                push_value(&mut key, &Value::Integer(id));
                Some((reference.parent.clone(), key))
            })
    }

    /// Records a change. A row that comes back with the same values, as by a revert, is the same
    /// row.
    pub(crate) fn add(&mut self, row: &RowId, change: &Change<'_>, version: Version) {
        let checksum = checksum(change.keyed().bytes());
        match (change.op, self.deleted.get_mut(row)) {
            (Op::Delete, None) => {
                self.deleted.insert(
                    row.clone(),
                    DeletedRow {
                        checksum,
                        reused_by: None,
                    },
                );
            }
            // The row that had taken the key is deleted too. The first row's checksum stays, so
            // that it is still recognized if it returns.
            (Op::Delete, Some(deleted)) => deleted.reused_by = None,
            (Op::Insert, Some(deleted)) if deleted.checksum == checksum => {
                self.deleted.remove(row);
            }
            (Op::Insert, Some(deleted)) => deleted.reused_by = Some(version),
            _ => {}
        }
    }

    /// Records that an id means another row in `version`, unless the log has shown that already.
    pub(crate) fn reassign(&mut self, table: &str, id: i64, version: Version) {
        let mut key = Vec::new();
        push_value(&mut key, &Value::Integer(id));
        let deleted = self.deleted.entry((table.to_owned(), key)).or_default();
        deleted.reused_by.get_or_insert(version);
    }

    /// Returns the version since which the key belongs to another row.
    pub(crate) fn reused_by(&self, row: &RowId) -> Option<Version> {
        self.deleted.get(row)?.reused_by
    }

    /// Returns true if no key belongs to another row now.
    pub(crate) fn is_empty(&self) -> bool {
        self.deleted
            .values()
            .all(|deleted| deleted.reused_by.is_none())
    }
}
