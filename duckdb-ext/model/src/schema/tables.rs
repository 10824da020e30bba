//! The tables of a mirror, found by their names in the source.
//!
//! A table's name in the mirror may differ from that in the source. [`Names`] keeps the names in
//! the mirror's schema unique.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;

use super::mirror_table::metadata_names;
use super::{MirrorTable, Names};
use crate::sql::Name;

/// A copy-on-write set of tables. They are unordered, and a removal may change the indexes of
/// others.
#[derive(Clone, Debug)]
pub struct Tables(Arc<TableSet>);

#[derive(Clone, Debug)]
struct TableSet {
    list: Vec<Arc<MirrorTable>>,
    /// Indexes into `list`, keyed by the source name.
    indexes: HashMap<Name, usize>,
    names: Names,
}

impl Default for Tables {
    fn default() -> Tables {
        Tables(Arc::new(TableSet {
            list: Vec::new(),
            indexes: HashMap::new(),
            names: metadata_names(),
        }))
    }
}

impl FromIterator<MirrorTable> for Tables {
    /// Collects tables whose mirror names are already unique.
    fn from_iter<I: IntoIterator<Item = MirrorTable>>(tables: I) -> Tables {
        let mut all = Tables::default();
        for table in tables {
            all.names().claim(&table.name);
            all.add(table);
        }
        all
    }
}

impl Deref for Tables {
    type Target = [Arc<MirrorTable>];

    fn deref(&self) -> &[Arc<MirrorTable>] {
        &self.0.list
    }
}

impl Tables {
    /// Returns the index of the table with this source name.
    pub fn position(&self, source: &Name) -> Option<usize> {
        self.0.indexes.get(source).copied()
    }

    /// Adds a table, or replaces the one with the same source name. Its name must have been
    /// claimed.
    pub fn add(&mut self, table: MirrorTable) {
        let inner = Arc::make_mut(&mut self.0);
        let key = table.source.clone();
        // A history table is in the same schema, so no other table may take its name.
        if let Some(history) = table.history() {
            inner.names.keep(&history.name);
        }
        match inner.indexes.get(&key) {
            Some(position) => inner.list[*position] = Arc::new(table),
            None => {
                inner.indexes.insert(key, inner.list.len());
                inner.list.push(Arc::new(table));
            }
        }
    }

    /// Removes a table. Its name remains claimed.
    pub fn take(&mut self, source: &Name) -> Option<Arc<MirrorTable>> {
        let position = self.position(source)?;
        let inner = Arc::make_mut(&mut self.0);
        inner.indexes.remove(source);
        let table = inner.list.swap_remove(position);
        // `swap_remove` has moved the last table into the gap, so update its index.
        if let Some(moved) = inner.list.get(position) {
            inner.indexes.insert(moved.source.clone(), position);
        }
        Some(table)
    }

    /// Returns a table for modification. The caller must not change its names.
    pub fn table(&mut self, position: usize) -> &mut MirrorTable {
        Arc::make_mut(&mut Arc::make_mut(&mut self.0).list[position])
    }

    /// The names in the mirror's schema.
    pub fn names(&mut self) -> &mut Names {
        &mut Arc::make_mut(&mut self.0).names
    }

    /// Returns the tables that are missing or different in `others`.
    pub fn unlike<'a>(&'a self, others: &'a Tables) -> impl Iterator<Item = &'a Arc<MirrorTable>> {
        let same = |table: &Arc<MirrorTable>| {
            let other = others
                .position(&table.source)
                .map(|position| &others[position]);
            other.is_some_and(|other| Arc::ptr_eq(table, other) || table == other)
        };
        // Two sets that share their storage are equal, which saves comparing their tables.
        let all_same = Arc::ptr_eq(&self.0, &others.0);
        self.iter().filter(move |table| !all_same && !same(table))
    }
}
