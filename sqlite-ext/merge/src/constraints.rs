//! Reads the foreign keys and the unique keys that renumbering and matching depend on.
//!
//! The foreign keys include those that only the merge rule 'references' declares.

use std::collections::HashSet;

use maniac_sql::Name;
use maniac_sqlite_format::{Schema, Table};
use maniac_sqlite_host::{Connection, ForeignKey};
use maniac_store::Snapshot;

use crate::error::Result;
use crate::rules::Rules;
use crate::schema_cache::schema_of;

/// Selects the table and the columns of each unique index that is not partial. The columns are
/// separated by the character 31. The names are folded, because advised rules show them so.
const UNIQUE_KEYS: &str = "SELECT lower(s.name), \
     (SELECT group_concat(lower(ifnull(name, '')), char(31)) FROM main.pragma_index_info(i.name, 'main')) \
     FROM main.sqlite_schema s, main.pragma_index_list(s.name, 'main') i \
     WHERE s.type = 'table' AND s.rootpage AND i.\"unique\" AND NOT i.partial";

/// Reads the constraints of `snapshot` through `db`, which must have the same content.
pub(crate) fn read(db: &Connection, snapshot: &Snapshot, rules: &Rules) -> Result<Constraints> {
    let mut foreign_keys = Vec::new();
    for key in rules.foreign_keys(db, &*schema_of(snapshot)?)? {
        let ForeignKey {
            child,
            parent,
            columns,
            ..
        } = key;
        for (from, to) in columns {
            foreign_keys.push(Reference {
                child: (child.clone(), from),
                parent: (parent.clone(), to.unwrap_or_default()),
            });
        }
    }

    let unique_key = |row: &rusqlite::Row<'_>| {
        let table: String = row.get(0)?;
        let columns: String = row.get(1)?;
        Ok((
            table.into(),
            columns.split('\x1f').map(Name::from).collect(),
        ))
    };
    Ok(Constraints {
        foreign_keys,
        unique_keys: db
            .prepare(UNIQUE_KEYS)?
            .query_map([], unique_key)?
            .collect::<rusqlite::Result<_>>()?,
        ..Constraints::default()
    })
}

/// One column of a foreign key.
pub(crate) struct Reference {
    /// The referring table and column.
    pub child: (Name, Name),
    /// The referenced table and column.
    pub parent: (Name, Name),
}

/// The constraints of a branch that renumbering depends on.
#[derive(Default)]
pub(crate) struct Constraints {
    /// The columns of all foreign keys.
    pub foreign_keys: Vec<Reference>,
    /// The table and the columns of each unique index.
    pub unique_keys: Vec<(Name, Vec<Name>)>,
    /// The tables whose rows may get new ids.
    pub renumbered: HashSet<Name>,
}

impl Constraints {
    /// Returns true if a table is renumbered, and its id does not refer to that of another table.
    pub(crate) fn assigns_ids(&self, table: &Table) -> bool {
        id_column(table).is_some_and(|id| {
            self.renumbered.contains(&id.0) && self.foreign_keys.iter().all(|key| key.child != id)
        })
    }
}

/// Returns the names of a table and of its INTEGER PRIMARY KEY.
pub(crate) fn id_column(table: &Table) -> Option<(Name, Name)> {
    Some((
        table.name.clone(),
        table.columns[table.rowid_alias?].name.clone(),
    ))
}

/// Returns true if the table has a unique index, which an INTEGER PRIMARY KEY is not.
pub(crate) fn has_unique_key(schema: &Schema, table: &str) -> bool {
    schema
        .rows
        .iter()
        .any(|row| row.table_name == table && row.is_unique_index())
}
