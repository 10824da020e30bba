//! Updates a schema incrementally, parsing only the objects that a transaction changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_sql::Name;

use super::read::{Module, Modules, row_at, table};
use super::{Schema, SchemaRow, Table, TableKind};
use crate::{Database, FormatError};

/// A changed row of `sqlite_schema`, or a changed table. At least one side is present.
#[derive(Clone, Debug)]
pub struct Changed<T> {
    /// The object's rowid in `sqlite_schema`.
    pub rowid: i64,
    /// The old object, or `None` if it was created.
    pub old: Option<Arc<T>>,
    /// The new object, or `None` if it was dropped.
    pub new: Option<Arc<T>>,
}

/// The difference between two schemas.
#[derive(Clone, Debug, Default)]
pub struct SchemaChanges {
    /// The changed rows of `sqlite_schema`, in rowid order.
    pub rows: Vec<Changed<SchemaRow>>,
    /// The changed tables, in rowid order.
    pub tables: Vec<Changed<Table>>,
}

impl SchemaChanges {
    /// Returns the virtual tables on the old or the new side of the changes.
    fn virtual_tables(&self, side: fn(&Changed<SchemaRow>) -> Option<&Arc<SchemaRow>>) -> Modules {
        self.rows
            .iter()
            .filter_map(|changed| Module::of(side(changed)?))
            .collect()
    }
}

impl Schema {
    /// Returns the changes from this schema to that of `db`, which must differ only in the
    /// `sqlite_schema` rows with the given rowids.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed, or a table definition is invalid.
    pub fn changes(&self, db: &Database<'_>, rowids: &[i64]) -> Result<SchemaChanges, FormatError> {
        let mut changes = SchemaChanges::default();
        for &rowid in rowids {
            let old = self
                .rows
                .binary_search_by_key(&rowid, |row| row.rowid)
                .ok()
                .map(|index| self.rows[index].clone());
            let new = row_at(db, rowid)?.map(Arc::new);
            if old != new {
                changes.rows.push(Changed { rowid, old, new });
            }
        }
        changes.rows.sort_unstable_by_key(|row| row.rowid);
        changes.rows.dedup_by_key(|row| row.rowid);

        // Collect the tables that must be parsed again, with their new rows.
        let mut affected = BTreeMap::new();
        for Changed { rowid, old, new } in &changes.rows {
            if [old, new].into_iter().flatten().any(|row| row.is_table()) {
                affected.insert(*rowid, new.clone());
            }
        }
        let mut modules = if affected.is_empty() {
            Modules::new()
        } else {
            self.modules()
        };
        let dropped = changes.virtual_tables(|row| row.old.as_ref());
        let created = changes.virtual_tables(|row| row.new.as_ref());
        modules.retain(|name, _| !dropped.contains_key(name));
        for name in dropped.keys().chain(created.keys()) {
            // Creating or dropping a virtual table changes which tables are shadow tables, so parse
            // its possible shadow tables again too.
            for row in self
                .rows
                .iter()
                .filter(|row| row.is_table() && may_be_shadow(&row.name, name))
            {
                affected
                    .entry(row.rowid)
                    .or_insert_with(|| Some(row.clone()));
            }
        }
        modules.extend(created);

        for (rowid, row) in affected {
            let old = self
                .tables
                .binary_search_by_key(&rowid, |table| table.schema_rowid);
            let old = old.ok().map(|index| self.tables[index].clone());
            let new = match row {
                Some(row) if row.is_table() => Some(table(&row, &modules, db.header().encoding)?),
                _ => None,
            };
            if old != new {
                changes.tables.push(Changed { rowid, old, new });
            }
        }
        Ok(changes)
    }

    /// Applies the changes to this schema.
    pub fn apply(&mut self, changes: &SchemaChanges) {
        put(&mut self.rows, &changes.rows, |row| row.rowid);
        put(&mut self.tables, &changes.tables, |table| {
            table.schema_rowid
        });
    }

    /// Returns the schema of `db`, sharing unchanged objects with `self`. See [`Schema::changes`].
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed, or a table definition is invalid.
    pub fn with_changes(&self, db: &Database<'_>, rowids: &[i64]) -> Result<Schema, FormatError> {
        let mut schema = self.clone();
        schema.apply(&self.changes(db, rowids)?);
        Ok(schema)
    }

    /// Returns the modules of this schema's virtual tables, by the tables' names.
    fn modules(&self) -> Modules {
        let module = |table: &Arc<Table>| match &table.kind {
            TableKind::Virtual { module } => {
                Some((table.name.clone(), Module::new(module.clone(), &table.sql)))
            }
            _ => None,
        };
        self.tables.iter().filter_map(module).collect()
    }
}

/// Returns true if `name` starts with the virtual table name `of` and an underscore.
fn may_be_shadow(name: &str, of: &Name) -> bool {
    name.split_at_checked(of.len())
        .is_some_and(|(start, end)| of == start && end.starts_with('_'))
}

/// Applies changes to a list that is sorted by rowid.
fn put<T>(list: &mut Vec<Arc<T>>, changes: &[Changed<T>], rowid_of: fn(&T) -> i64) {
    for Changed { rowid, new, .. } in changes {
        match (list.binary_search_by_key(rowid, |one| rowid_of(one)), new) {
            (Ok(index), Some(new)) => list[index] = new.clone(),
            (Ok(index), None) => {
                list.remove(index);
            }
            (Err(index), Some(new)) => list.insert(index, new.clone()),
            (Err(_), None) => {}
        }
    }
}
