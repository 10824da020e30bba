//! What a transaction did to a schema, at a cost that follows what it changed and not what there is.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::read::{Module, Modules, row_at, table};
use super::{Schema, SchemaRow, Table, TableKind};
use crate::{Database, FormatError};

/// A row of `sqlite_schema`, or a table, that is not what it was.
#[derive(Clone, Debug)]
pub struct Changed<T> {
    pub rowid: i64,
    /// One of the two at least is there.
    pub old: Option<Arc<T>>,
    pub new: Option<Arc<T>>,
}

/// Both in the order of the rowids.
#[derive(Clone, Debug, Default)]
pub struct SchemaChanges {
    pub rows: Vec<Changed<SchemaRow>>,
    pub tables: Vec<Changed<Table>>,
}

impl SchemaChanges {
    /// The names and modules of the virtual tables that there were, or are.
    fn virtual_tables(&self, side: fn(&Changed<SchemaRow>) -> Option<&Arc<SchemaRow>>) -> Modules {
        self.rows.iter().filter_map(|changed| Module::of(side(changed)?)).collect()
    }
}

impl Schema {
    /// What leads from this schema to that of `db`, if no rows of `sqlite_schema` differ but those of some rowids. What
    /// stayed is neither read nor understood again.
    pub fn changes(&self, db: &Database<'_>, rowids: &[i64]) -> Result<SchemaChanges, FormatError> {
        let mut changes = SchemaChanges::default();
        for &rowid in rowids {
            let old =
                self.rows.binary_search_by_key(&rowid, |row| row.rowid).ok().map(|place| self.rows[place].clone());
            let new = row_at(db, rowid)?.map(Arc::new);
            if old != new {
                changes.rows.push(Changed { rowid, old, new });
            }
        }
        changes.rows.sort_unstable_by_key(|row| row.rowid);
        changes.rows.dedup_by_key(|row| row.rowid);
        // The tables that are to be understood anew, with their rows as they are now.
        let mut concerned = BTreeMap::new();
        for Changed { rowid, old, new } in &changes.rows {
            if [old, new].into_iter().flatten().any(|row| row.is_table()) {
                concerned.insert(*rowid, new.clone());
            }
        }
        let mut modules = if concerned.is_empty() { Modules::new() } else { self.modules() };
        let gone = changes.virtual_tables(|row| row.old.as_ref());
        let come = changes.virtual_tables(|row| row.new.as_ref());
        modules.retain(|name, _| !gone.contains_key(name));
        for name in gone.keys().chain(come.keys()) {
            // It may make other tables its shadows, or leave them.
            for row in self.rows.iter().filter(|row| row.is_table() && may_be_shadow(&row.name, name)) {
                concerned.entry(row.rowid).or_insert_with(|| Some(row.clone()));
            }
        }
        modules.extend(come);
        for (rowid, row) in concerned {
            let old = self.tables.binary_search_by_key(&rowid, |table| table.schema_rowid);
            let old = old.ok().map(|place| self.tables[place].clone());
            let new = row.filter(|row| row.is_table()).map(|row| table(&row, &modules, db.header().encoding));
            let new = new.transpose()?;
            if old != new {
                changes.tables.push(Changed { rowid, old, new });
            }
        }
        Ok(changes)
    }

    /// Makes this the schema that the changes lead to.
    pub fn apply(&mut self, changes: &SchemaChanges) {
        put(&mut self.rows, &changes.rows, |row| row.rowid);
        put(&mut self.tables, &changes.tables, |table| table.schema_rowid);
    }

    /// The schema that `db` has; see [`Schema::changes`].
    pub fn with_changes(&self, db: &Database<'_>, rowids: &[i64]) -> Result<Schema, FormatError> {
        let mut schema = self.clone();
        schema.apply(&self.changes(db, rowids)?);
        Ok(schema)
    }

    fn modules(&self) -> Modules {
        let module = |table: &Arc<Table>| match &table.kind {
            TableKind::Virtual { module } => {
                Some((table.name.to_ascii_lowercase(), Module::new(module.clone(), &table.sql)))
            }
            _ => None,
        };
        self.tables.iter().filter_map(module).collect()
    }
}

/// Whether a table's name is that of a virtual table and more.
fn may_be_shadow(name: &str, of: &str) -> bool {
    name.split_at_checked(of.len()).is_some_and(|(start, end)| start.eq_ignore_ascii_case(of) && end.starts_with('_'))
}

fn put<T>(list: &mut Vec<Arc<T>>, changes: &[Changed<T>], rowid_of: fn(&T) -> i64) {
    for Changed { rowid, new, .. } in changes {
        match (list.binary_search_by_key(rowid, |one| rowid_of(one)), new) {
            (Ok(place), Some(new)) => list[place] = new.clone(),
            (Ok(place), None) => drop(list.remove(place)),
            (Err(place), Some(new)) => list.insert(place, new.clone()),
            (Err(_), None) => {}
        }
    }
}
