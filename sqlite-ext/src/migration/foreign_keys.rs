//! Checks replayed rows against the foreign keys that a script adds.
//!
//! SQLite cannot enforce them during a replay, whose deletions would run their actions.

use maniac_sqlite_format::quote_identifier;
use rusqlite::{Connection, Row, params_from_iter};

use super::layout::{Key, Layout};
use crate::apply::{base_value, sql_value};

/// Lists each column of a table's foreign keys, with the parent's table and column.
const COLUMNS: &str = "SELECT f.id, f.\"from\", lower(f.\"table\"), \
     ifnull(f.\"to\", (SELECT name FROM pragma_table_info(f.\"table\") WHERE pk = f.seq + 1)) \
     FROM pragma_foreign_key_list(?) f ORDER BY f.id, f.seq";

pub struct ForeignKey {
    pub parent: String,
    /// The positions of the referring columns in [`Layout::values`].
    columns: Vec<usize>,
    find_parent: String,
}

impl ForeignKey {
    /// Returns the foreign keys that a table has in `migrated`, but not in `source`.
    pub fn added(layout: &Layout, source: &Connection, migrated: &Connection) -> rusqlite::Result<Vec<ForeignKey>> {
        let (old, values) = (declared(source, &layout.name)?, layout.values());
        let added = declared(migrated, &layout.name)?.into_iter().filter(|key| !old.contains(key));
        let resolve = |(parent, pairs): Declared| {
            let (mut columns, mut conditions) = (Vec::new(), Vec::new());
            for (from, to) in pairs {
                columns.push(values.iter().position(|name| name.eq_ignore_ascii_case(&quote_identifier(&from)))?);
                conditions.push(format!("{} = ?", quote_identifier(&to?)));
            }
            let find_parent = format!("SELECT 1 FROM {} WHERE {}", quote_identifier(&parent), conditions.join(" AND "));
            migrated.prepare(&find_parent).is_ok().then_some(ForeignKey { parent, columns, find_parent })
        };
        Ok(added.filter_map(resolve).collect())
    }

    /// Returns the parent key that a row refers to, unless that has a NULL.
    pub fn reference(&self, row: &Row<'_>) -> Option<Key> {
        let values = self.columns.iter().map(|column| base_value(row.get_ref_unwrap(*column)));
        values.map(|value| (!value.is_null()).then(|| value.into_owned())).collect()
    }

    pub fn has_parent(&self, db: &Connection, reference: &Key) -> rusqlite::Result<bool> {
        db.prepare(&self.find_parent)?.exists(params_from_iter(reference.iter().map(sql_value)))
    }
}

/// A parent table, and the pairs of a referring and a referenced column.
type Declared = (String, Vec<(String, Option<String>)>);

fn declared(db: &Connection, table: &str) -> rusqlite::Result<Vec<Declared>> {
    let rows: Vec<(u32, String, String, Option<String>)> =
        db.prepare(COLUMNS)?.query_map([table], |row| row.try_into())?.collect::<Result<_, _>>()?;
    let keys = rows.chunk_by(|one, next| one.0 == next.0);
    Ok(keys
        .map(|key| (key[0].2.clone(), key.iter().map(|(_, from, _, to)| (from.clone(), to.clone())).collect()))
        .collect())
}
