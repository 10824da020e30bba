//! Finds the references that a replay or a rollback leaves without a parent.
//!
//! SQLite cannot enforce them during a replay, whose deletions would run their actions.

use std::collections::{BTreeMap, BTreeSet};

use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::{Affinity, column_list, quote_identifier};
use maniac_sqlite_host::{Connection, ForeignKey, base_value, encoded, placeholders, sql_value};
use rusqlite::{Row, params_from_iter};

use crate::analysis::Definition;
use crate::error::Result;
use crate::layout::{HiddenRowids, Key, Layout};

/// The signs with which [`References`] counts a row.
pub(crate) const INSERTED: i64 = 1;
pub(crate) const DELETED: i64 = -1;

/// The referring or the referenced columns of a foreign key.
#[derive(PartialEq)]
struct KeyColumns {
    table: Name,
    columns: Vec<Name>,
}

impl KeyColumns {
    /// Returns the child and the parent of a valid key.
    /// Returns `None` if a referenced column is unknown.
    fn both(key: &ForeignKey) -> Option<(KeyColumns, KeyColumns)> {
        let pairs = key
            .columns
            .iter()
            .map(|(from, to)| Some((from, to.as_ref()?)));
        let (from, to): (Vec<_>, Vec<_>) = pairs.collect::<Option<_>>()?;
        let side = |table: &Name, columns: Vec<&Name>| KeyColumns {
            table: table.clone(),
            columns: columns.into_iter().cloned().collect(),
        };
        Some((side(&key.child, from), side(&key.parent, to)))
    }

    /// Returns a query for a row that has the bound values in these columns.
    fn query(&self) -> Sql {
        let conditions = Vec::from_iter(
            self.columns
                .iter()
                .map(|name| sql!("{} = ?", quote_identifier(name))),
        );
        sql!(
            "SELECT 1 FROM {} WHERE {}",
            quote_identifier(&self.table),
            conditions.iter().joined(" AND ")
        )
    }

    /// Returns true if the table has a row with these values.
    fn has(&self, db: &Connection, values: &Key) -> rusqlite::Result<bool> {
        db.prepare(&self.query())?
            .exists(params_from_iter(values.iter().map(sql_value)))
    }

    /// Returns the values of a row of this side's table, unless one is NULL.
    fn values(&self, table: &Layout, row: &Row<'_>) -> Option<Key> {
        if table.name != self.table {
            return None;
        }
        let mut values = Key::new();
        for name in &self.columns {
            let value = base_value(row.get_ref(name.as_str()).ok()?).into_owned();
            if value.is_null() {
                return None;
            }
            values.push(value);
        }
        Some(values)
    }
}

/// A foreign key that a replay or a rollback must check itself.
#[derive(PartialEq)]
pub(crate) struct CheckedKey {
    child: KeyColumns,
    parent: KeyColumns,
}

impl CheckedKey {
    /// Returns the keys of `db` that `other` lacks, or that involve one of the `tables`.
    pub(crate) fn all(
        other: &Connection,
        db: &Connection,
        tables: &BTreeSet<Name>,
    ) -> Result<Vec<CheckedKey>> {
        let other_keys = CheckedKey::declared(other)?;
        let mut keys = CheckedKey::declared(db)?;
        keys.retain(|key| {
            let is_involved =
                tables.contains(&key.child.table) || tables.contains(&key.parent.table);
            // A key whose parent table or columns do not exist cannot be checked.
            (is_involved || !other_keys.contains(key)) && db.prepare(&key.parent.query()).is_ok()
        });
        Ok(keys)
    }

    /// Returns all foreign keys of `db` whose referenced columns are known.
    pub(crate) fn declared(db: &Connection) -> Result<Vec<CheckedKey>> {
        let keys = ForeignKey::all(db, "main")?;
        Ok(keys
            .iter()
            .filter_map(KeyColumns::both)
            .map(|(child, parent)| CheckedKey { child, parent })
            .collect())
    }

    /// Returns the referring columns as expressions that compare as the referenced ones do.
    /// Returns `None` if a table or a column is missing.
    fn operands(&self, db: &Connection) -> Option<Vec<Sql>> {
        let child = Definition::read(db, &self.child.table)?;
        let parent = Definition::read(db, &self.parent.table)?;
        let is_numeric = |affinity| !matches!(affinity, Affinity::Text | Affinity::Blob);
        let operand = |(from, to): (&Name, &Name)| {
            let from = child.column(from)?;
            let to = parent.column(to)?;
            // A plus sign removes the column's own affinity, but also rules out its index, so add
            // it only where the affinities would compare differently.
            let sign = if from.affinity == to.affinity || is_numeric(to.affinity) {
                ""
            } else {
                "+"
            };
            Some(sql!(
                "{sign}{} COLLATE {}",
                quote_identifier(&from.name),
                quote_identifier(to.collation.name())
            ))
        };
        self.child
            .columns
            .iter()
            .zip(&self.parent.columns)
            .map(operand)
            .collect()
    }

    /// Returns one child for each of the removed parents that has any. Writers may be waiting, so a
    /// table without an index is scanned once for all of them.
    fn children_of(&self, db: &Connection, removed: &[Key]) -> Result<Vec<Orphan<'_>>> {
        let Some(operands) = self.operands(db).map(|all| all.iter().joined(", ")) else {
            return Ok(Vec::new());
        };
        let columns = column_list(&self.parent.columns);
        let parent = quote_identifier(&self.parent.table);

        // Copy the removed keys into a table that has the affinities of the referenced columns.
        db.execute_batch(&sql!(
            "CREATE TEMP TABLE maniac_removed AS SELECT {columns} FROM {parent} WHERE 0"
        ))?;
        let marks = placeholders(self.parent.columns.len());
        let mut insert = db.prepare(&sql!("INSERT INTO temp.maniac_removed VALUES ({marks})"))?;
        for values in removed {
            insert.execute(params_from_iter(values.iter().map(sql_value)))?;
        }

        // With `false`, the hidden rowid is not among the selected values.
        let layout = Layout::read(db, &self.child.table, HiddenRowids::Arbitrary)?;
        let stored = layout.values().iter().joined(", ");
        let referring = column_list(&self.child.columns);
        let child = layout.quoted_name();
        let query = sql!(
            "SELECT {stored}, {referring} FROM {child} WHERE ({operands}) IN temp.maniac_removed GROUP BY {operands}"
        );
        let orphan = |row: &Row<'_>| {
            let values = self.child.values(&layout, row).unwrap_or_default();
            Ok(Orphan {
                key: self,
                row: layout.describe(row),
                values,
            })
        };
        let orphans = db
            .prepare(&query)?
            .query_map([], orphan)?
            .collect::<Result<_, _>>()?;
        db.execute_batch("DROP TABLE temp.maniac_removed")?;
        Ok(orphans)
    }
}

/// A row that refers to no row.
pub(crate) struct Orphan<'p> {
    pub key: &'p CheckedKey,
    /// Describes the row.
    pub row: String,
    values: Key,
}

impl Orphan<'_> {
    pub(crate) fn table(&self) -> String {
        self.key.child.table.folded()
    }

    pub(crate) fn reason(&self) -> String {
        format!(
            "its foreign key refers to no row of {}",
            self.key.parent.table.folded()
        )
    }

    /// Returns true if another database with this key has the same reference without a parent.
    pub(crate) fn is_also_in(&self, db: &Connection) -> rusqlite::Result<bool> {
        // If the parent table does not exist there, the row has no parent.
        let has_parent = db.prepare(&self.key.parent.query()).is_ok()
            && self.key.parent.has(db, &self.values)?;
        Ok(!has_parent && self.key.child.has(db, &self.values)?)
    }
}

/// The change of one value of a foreign key in a round.
#[derive(Default)]
struct Balance {
    values: Key,
    /// The number of inserted children, minus that of deleted ones. `parents` is counted alike.
    children: i64,
    parents: i64,
    /// Describes the last child that was counted.
    child: String,
}

/// Collects the references that a round adds, and the referenced rows that it removes.
pub(crate) struct References<'p> {
    keys: &'p [CheckedKey],
    /// By the index of the key and its encoded value.
    balances: BTreeMap<(usize, Vec<u8>), Balance>,
}

impl<'p> References<'p> {
    pub(crate) fn new(keys: &'p [CheckedKey]) -> References<'p> {
        References {
            keys,
            balances: BTreeMap::new(),
        }
    }

    /// Counts those of these rows of a table that `db` has.
    /// `sign` is [`INSERTED`] or [`DELETED`].
    pub(crate) fn count_keys(
        &mut self,
        db: &Connection,
        table: &str,
        keys: &[Key],
        sign: i64,
    ) -> Result<()> {
        let is_involved = self
            .keys
            .iter()
            .any(|key| key.child.table == table || key.parent.table == table);
        if !is_involved {
            return Ok(());
        }
        // With `true`, the hidden rowid is among the selected values.
        let layout = Layout::read(db, table, HiddenRowids::Kept)?;
        let mut select = layout.select_by_key(db)?;
        for key in keys {
            let mut rows = select.query(params_from_iter(key.iter().map(sql_value)))?;
            if let Some(row) = rows.next()? {
                self.count(&layout, row, sign);
            }
        }
        Ok(())
    }

    /// Counts a row, whose `sign` is [`INSERTED`] or [`DELETED`].
    pub(crate) fn count(&mut self, table: &Layout, row: &Row<'_>, sign: i64) {
        for (n, key) in self.keys.iter().enumerate() {
            if let Some(values) = key.child.values(table, row) {
                let balance = self.balance(n, values);
                balance.children += sign;
                balance.child = table.describe(row);
            }
            if let Some(values) = key.parent.values(table, row) {
                self.balance(n, values).parents += sign;
            }
        }
    }

    fn balance(&mut self, key: usize, values: Key) -> &mut Balance {
        self.balances
            .entry((key, encoded(&values)))
            .or_insert(Balance {
                values,
                ..Balance::default()
            })
    }

    /// Returns one row for each reference that the counted changes have left without a parent.
    pub(crate) fn orphans(self, db: &Connection) -> Result<Vec<Orphan<'p>>> {
        let mut orphans = Vec::new();
        let mut removed = BTreeMap::<usize, Vec<Key>>::new();
        for ((n, _), balance) in self.balances {
            let key = &self.keys[n];
            // A row that was deleted and inserted again cancels out, and needs no check.
            let has_new_child = balance.children > 0;
            let has_lost_parent = balance.parents < 0;
            if !(has_new_child || has_lost_parent) || key.parent.has(db, &balance.values)? {
                continue;
            }
            if has_new_child {
                orphans.push(Orphan {
                    key,
                    row: balance.child,
                    values: balance.values,
                });
            } else {
                // No counted row refers to this value, but an unchanged one may.
                removed.entry(n).or_default().push(balance.values);
            }
        }
        for (n, values) in removed {
            orphans.extend(self.keys[n].children_of(db, &values)?);
        }
        Ok(orphans)
    }
}
