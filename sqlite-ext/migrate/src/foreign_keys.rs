//! Checks replayed rows against the foreign keys that a script adds.
//!
//! SQLite cannot enforce them during a replay, whose deletions would run their actions.

use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{ForeignKey, base_value, sql_value};
use rusqlite::{Connection, Row, params_from_iter};

use crate::layout::{Key, Layout};

pub struct AddedKey {
    pub parent: String,
    /// The positions of the referring columns in [`Layout::values`].
    columns: Vec<usize>,
    find_parent: String,
}

impl AddedKey {
    /// Returns the foreign keys of a table that are in `new`, the keys of `migrated`, but not in
    /// `old`.
    pub fn of(layout: &Layout, old: &[ForeignKey], new: &[ForeignKey], migrated: &Connection) -> Vec<AddedKey> {
        let declared = |keys: &[ForeignKey]| {
            let of_table = keys.iter().filter(|key| key.child.eq_ignore_ascii_case(&layout.name));
            Vec::from_iter(of_table.map(|key| (key.parent.to_ascii_lowercase(), key.columns.clone())))
        };
        let (old, values) = (declared(old), layout.values());
        let resolve = |(parent, pairs): (String, Vec<(String, Option<String>)>)| {
            let (mut columns, mut conditions) = (Vec::new(), Vec::new());
            for (from, to) in pairs {
                columns.push(values.iter().position(|name| name.eq_ignore_ascii_case(&quote_identifier(&from)))?);
                conditions.push(format!("{} = ?", quote_identifier(&to?)));
            }
            let find_parent = format!("SELECT 1 FROM {} WHERE {}", quote_identifier(&parent), conditions.join(" AND "));
            migrated.prepare(&find_parent).is_ok().then_some(AddedKey { parent, columns, find_parent })
        };
        declared(new).into_iter().filter(|key| !old.contains(key)).filter_map(resolve).collect()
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
