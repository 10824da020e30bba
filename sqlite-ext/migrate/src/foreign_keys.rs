//! Checks replayed rows against the foreign keys that a script adds or enforces.
//!
//! SQLite cannot enforce them during a replay, whose deletions would run their actions.

use std::collections::{BTreeMap, BTreeSet};

use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{ForeignKey, base_value, sql_value};
use rusqlite::{Connection, Row, params_from_iter};

use crate::error::{MigrateError, Result};
use crate::layout::{Key, Layout, encoded};

/// The referring or the referenced columns of a foreign key, in lower case.
#[derive(PartialEq)]
struct Side {
    table: String,
    columns: Vec<String>,
}

impl Side {
    /// Returns the child and the parent of a valid key.
    fn both(key: &ForeignKey) -> Option<(Side, Side)> {
        let pairs = key.columns.iter().map(|(from, to)| Some((from, to.as_ref()?)));
        let (from, to): (Vec<_>, Vec<_>) = pairs.collect::<Option<_>>()?;
        let side = |table: &str, columns: Vec<&String>| Side {
            table: table.to_ascii_lowercase(),
            columns: columns.iter().map(|name| name.to_ascii_lowercase()).collect(),
        };
        Some((side(&key.child, from), side(&key.parent, to)))
    }

    fn query(&self) -> String {
        let conditions = Vec::from_iter(self.columns.iter().map(|name| format!("{} = ?", quote_identifier(name))));
        format!("SELECT 1 FROM {} WHERE {}", quote_identifier(&self.table), conditions.join(" AND "))
    }

    fn has(&self, db: &Connection, values: &Key) -> rusqlite::Result<bool> {
        db.prepare(&self.query())?.exists(params_from_iter(values.iter().map(sql_value)))
    }

    /// Returns the values of a row of this side's table, unless one is NULL.
    fn values(&self, table: &Layout, row: &Row<'_>) -> Option<Key> {
        let value = |name: &String| Some(base_value(row.get_ref(name.as_str()).ok()?).into_owned());
        let values = self.columns.iter().map(|name| value(name).filter(|value| !value.is_null()));
        table.name.eq_ignore_ascii_case(&self.table).then(|| values.collect())?
    }
}

pub struct CheckedKey {
    child: Side,
    parent: Side,
    /// True if the script enforces the key, so that a referenced row must not disappear either.
    is_enforced: bool,
}

impl CheckedKey {
    /// Returns the keys of `migrated` that are new, or that involve one of the `enforced` tables.
    pub fn all(source: &Connection, migrated: &Connection, enforced: &BTreeSet<String>) -> Result<Vec<CheckedKey>> {
        let old = Vec::from_iter(ForeignKey::all(source, "main")?.iter().filter_map(Side::both));
        let checked = |sides: (Side, Side)| {
            let (is_new, (child, parent)) = (!old.contains(&sides), sides);
            let is_enforced = enforced.contains(&child.table) || enforced.contains(&parent.table);
            let is_checked = (is_new || is_enforced) && migrated.prepare(&parent.query()).is_ok();
            is_checked.then_some(CheckedKey { child, parent, is_enforced })
        };
        Ok(ForeignKey::all(migrated, "main")?.iter().filter_map(Side::both).filter_map(checked).collect())
    }
}

/// The change of one value of a foreign key in a round.
#[derive(Default)]
struct Balance {
    values: Key,
    children: i64,
    parents: i64,
    /// Describes the last child that was counted.
    child: String,
    parent: String,
}

/// Collects the references that a round adds, and the referenced rows that it removes.
pub struct References<'p> {
    keys: &'p [CheckedKey],
    balances: BTreeMap<(usize, Vec<u8>), Balance>,
}

impl<'p> References<'p> {
    pub fn new(keys: &'p [CheckedKey]) -> References<'p> {
        References { keys, balances: BTreeMap::new() }
    }

    pub fn concern(&self, table: &str) -> bool {
        self.keys.iter().any(|key| key.child.table == table || (key.is_enforced && key.parent.table == table))
    }

    /// Counts an inserted row with the `sign` 1, and a deleted one with -1.
    pub fn count(&mut self, table: &Layout, row: &Row<'_>, sign: i64) {
        for (n, key) in self.keys.iter().enumerate() {
            if let Some(values) = key.child.values(table, row) {
                let balance = self.balance(n, values);
                (balance.children, balance.child) = (balance.children + sign, table.describe(row));
            }
            if let Some(values) = key.parent.values(table, row).filter(|_| key.is_enforced) {
                let balance = self.balance(n, values);
                (balance.parents, balance.parent) = (balance.parents + sign, table.describe(row));
            }
        }
    }

    fn balance(&mut self, key: usize, values: Key) -> &mut Balance {
        self.balances.entry((key, encoded(&values))).or_insert(Balance { values, ..Balance::default() })
    }

    /// # Errors
    /// `Rejected` names a row whose insertion or deletion has left a reference without a parent.
    pub fn check(self, db: &Connection) -> Result<()> {
        for ((n, _), balance) in self.balances {
            let CheckedKey { child, parent, .. } = &self.keys[n];
            if (balance.children <= 0 && balance.parents >= 0) || parent.has(db, &balance.values)? {
                continue;
            } else if balance.children > 0 {
                let reason = format!("its foreign key refers to no row of {}", parent.table);
                return Err(MigrateError::Rejected { table: child.table.clone(), row: balance.child, reason });
            } else if child.has(db, &balance.values)? {
                let reason = format!("it is gone after the script, but a row of {} refers to it", child.table);
                return Err(MigrateError::Rejected { table: parent.table.clone(), row: balance.parent, reason });
            }
        }
        Ok(())
    }
}
