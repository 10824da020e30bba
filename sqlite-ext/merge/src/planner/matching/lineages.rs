//! Matches the tables of two branches by way of their common ancestor.
//!
//! Names and rowids in `sqlite_schema` are comparable only between a branch and its ancestor. New
//! tables have no ancestor, so they are matched by name.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_diff::TableMatch;
use maniac_sql::Name;
use maniac_sqlite_format::{Schema, Table, TableKind};

use crate::three_way::Side;

/// One table as it is in the base and on both sides. It may be absent from any of them.
pub(crate) struct Lineage {
    pub base: Option<Arc<Table>>,
    pub ours: Option<SideTable>,
    pub theirs: Option<SideTable>,
}

/// The table on one side.
#[derive(Clone)]
pub(crate) struct SideTable {
    pub table: Arc<Table>,
    /// The ancestor's index of each column. `None` if the table is new, or has replaced the
    /// ancestor's table of that name, for example with a different key.
    pub columns: Option<Vec<Option<usize>>>,
}

impl Lineage {
    pub(crate) fn ours(&self) -> Option<&SideTable> {
        self.ours.as_ref()
    }

    pub(crate) fn theirs(&self) -> Option<&SideTable> {
        self.theirs.as_ref()
    }

    pub(crate) fn side(&self, side: Side) -> Option<&SideTable> {
        match side {
            Side::Ours => self.ours(),
            Side::Theirs => self.theirs(),
        }
    }

    /// Returns the ancestor's name for the table, or else the new table's, so that both directions
    /// of a merge report the same name.
    pub(crate) fn name(&self) -> &str {
        self.base
            .iter()
            .chain(self.tables())
            .next()
            .map_or("", |table| &table.name)
    }

    /// Returns the existing definitions: ours, theirs, and then the ancestor's.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        let sides = [&self.ours, &self.theirs]
            .into_iter()
            .flatten()
            .map(|present| &present.table);
        sides.chain(&self.base)
    }

    fn any(&self) -> Option<&Table> {
        self.tables().next().map(|table| &**table)
    }

    /// Returns true if any of the definitions is a virtual table.
    pub(crate) fn is_virtual(&self) -> bool {
        self.tables()
            .any(|table| matches!(table.kind, TableKind::Virtual { .. }))
    }

    /// Returns our name of the table, or else theirs or the base's.
    pub(crate) fn current_name(&self) -> Option<&Name> {
        self.any().map(|table| &table.name)
    }

    /// Returns true if both sides still have the base's table.
    pub(crate) fn is_inherited(&self) -> bool {
        [&self.ours, &self.theirs]
            .iter()
            .all(|side| side.as_ref().is_some_and(|side| side.columns.is_some()))
    }

    pub(crate) fn is_shadow(&self) -> bool {
        self.owner().is_some()
    }

    /// Returns true if this is a shadow table of `virtual_table`. The names are compared on a side
    /// that has the shadow table, because the other side may have renamed the virtual table.
    pub(crate) fn is_shadow_of(&self, virtual_table: &Lineage) -> bool {
        let side = match self.ours {
            Some(_) => Side::Ours,
            None => Side::Theirs,
        };
        match (self.side(side), virtual_table.side(side)) {
            (Some(_), Some(present)) => self.owner() == Some(&present.table.name),
            _ => false,
        }
    }

    /// Returns the name of the virtual table, if this is a shadow table.
    pub(crate) fn owner(&self) -> Option<&Name> {
        match &self.any()?.kind {
            TableKind::Shadow { of } => Some(of),
            _ => None,
        }
    }
}

/// The tables of one side by the index of the ancestor's table, and the new ones.
struct SideTables {
    inherited: HashMap<usize, SideTable>,
    new: Vec<Arc<Table>>,
}

/// Returns false for SQLite's own tables.
fn is_merged(table: &Table) -> bool {
    table.kind != TableKind::Internal
}

/// Sorts the tables of one side into those that continue a table of the ancestor, and new ones.
fn side(base: &Schema, pairs: Vec<TableMatch>) -> SideTables {
    let index_of = |table: &Arc<Table>| {
        base.tables
            .iter()
            .position(|other| Arc::ptr_eq(other, table))
    };
    let mut inherited = HashMap::new();
    let mut new = Vec::new();
    for pair in pairs {
        match (pair.old.as_ref().and_then(index_of), pair.new) {
            (Some(at), Some(table)) => {
                inherited.insert(
                    at,
                    SideTable {
                        table,
                        columns: Some(pair.columns),
                    },
                );
            }
            (None, Some(table)) => new.push(table),
            // The side has dropped the table.
            (_, None) => {}
        }
    }

    // A new table with the name of a dropped table replaces that table.
    let mut unrelated = Vec::new();
    for table in new {
        let has_same_name = |before: &Arc<Table>| before.name == table.name;
        match base.tables.iter().position(has_same_name) {
            Some(at) if !inherited.contains_key(&at) => {
                inherited.insert(
                    at,
                    SideTable {
                        table,
                        columns: None,
                    },
                );
            }
            _ => unrelated.push(table),
        }
    }
    SideTables {
        inherited,
        new: unrelated,
    }
}

/// Returns the lineages of all tables except SQLite's own: first the ancestor's, then the new ones.
pub(crate) fn lineages(
    base: &Schema,
    ours: Vec<TableMatch>,
    theirs: Vec<TableMatch>,
) -> Vec<Lineage> {
    let mut ours = side(base, ours);
    let mut theirs = side(base, theirs);
    let mut lineages = Vec::new();
    for (at, base) in base
        .tables
        .iter()
        .enumerate()
        .filter(|(_, table)| is_merged(table))
    {
        let ours = ours.inherited.remove(&at);
        let theirs = theirs.inherited.remove(&at);
        lineages.push(Lineage {
            base: Some(base.clone()),
            ours,
            theirs,
        });
    }

    let new = |table: Arc<Table>| {
        Some(SideTable {
            table,
            columns: None,
        })
    };
    for table in ours.new.into_iter().filter(|table| is_merged(table)) {
        let same = |other: &Arc<Table>| other.name == table.name;
        let namesake = theirs
            .new
            .iter()
            .position(same)
            .map(|at| theirs.new.remove(at));
        lineages.push(Lineage {
            base: None,
            ours: new(table),
            theirs: namesake.and_then(new),
        });
    }
    for table in theirs.new.into_iter().filter(|table| is_merged(table)) {
        lineages.push(Lineage {
            base: None,
            ours: None,
            theirs: new(table),
        });
    }
    lineages
}
