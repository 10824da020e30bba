//! Checks only the foreign keys of the rows that an undo changes, so that the check does not hold
//! the write lock for a scan of their tables. TEMP triggers collect the values to check.

use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::{Affinity, Collation, Column, Generated, Schema, quote_identifier};
use maniac_sqlite_host::{Connection, ForeignKey};
use rusqlite::Result;

use super::foreign_keys::conflict;
use crate::conflict::Conflict;
use crate::planner::MergePlan;

/// TEMP objects in the open transaction. A rollback removes them too.
#[derive(Default)]
pub(crate) struct KeyWatch {
    keys: Vec<WatchedKey>,
    /// The statements that drop the TEMP objects.
    cleanup: Sql,
}

/// A foreign key, with the statements that check its collected values.
struct WatchedKey {
    key: ForeignKey,
    /// Deletes the collected values that have a parent row.
    prune: Sql,
    /// Selects the rowids of the rows that refer to the other values.
    orphans: Sql,
}

impl KeyWatch {
    /// Starts collecting. Returns `None` if the plan or one of the keys needs the full check.
    /// `touched` are the tables that the plan changes. The full check is SQLite's
    /// `foreign_key_check`.
    pub(crate) fn begin(
        db: &Connection,
        plan: &MergePlan,
        touched: &[Name],
    ) -> Result<Option<KeyWatch>> {
        if !plan.allows_temp_triggers {
            return Ok(None);
        }
        let is_touched = |name: &Name| touched.contains(name);
        let mut watch = KeyWatch::default();
        let mut setup = Sql::default();
        for key in ForeignKey::all(db, "main")? {
            if !is_touched(&key.child) && !is_touched(&key.parent) {
                continue;
            }
            let Some((from, to)) = watchable_columns(&plan.tables, &key) else {
                return Ok(None);
            };

            let [from, to] = [from, to].map(|columns| {
                Vec::from_iter(columns.iter().map(|column| quote_identifier(&column.name)))
            });
            let [child, parent] =
                [&key.child, &key.parent].map(|name| sql!("main.{}", quote_identifier(name)));
            let qualified = |row: &Sql, columns: &[Sql]| {
                columns
                    .iter()
                    .map(|column| sql!("{row}.{column}"))
                    .joined(", ")
            };

            // Create a table for the values, and triggers that fill it.
            // The table has the parent's affinities, as SQLite's own comparison does.
            let values = sql!("maniac_keys_{}", watch.keys.len());
            setup.push(sql!(
                "CREATE TEMP TABLE {values} AS SELECT {} FROM {parent} WHERE 0;",
                to.iter().joined(", ")
            ));
            // An orphan arises when a child takes a new value, or a parent gives up an old one.
            for (name, table, columns, event, row) in [
                (&key.child, &child, &from, "INSERT", "new"),
                (&key.parent, &parent, &to, "DELETE", "old"),
            ] {
                if !is_touched(name) {
                    continue;
                }
                let events = [
                    Sql::new(event),
                    sql!("UPDATE OF {}", columns.iter().joined(", ")),
                ];
                for (n, event) in events.iter().enumerate() {
                    setup.push(sql!(
                        "CREATE TEMP TRIGGER {values}_{row}{n} AFTER {event} ON {table} \
                         BEGIN INSERT INTO {values} VALUES ({}); END;",
                        qualified(&row.into(), columns)
                    ));
                    watch
                        .cleanup
                        .push(sql!("DROP TRIGGER temp.{values}_{row}{n};"));
                }
            }
            watch.cleanup.push(sql!("DROP TABLE temp.{values};"));

            // Prepare the queries that `finish` runs.
            let has_rowid = plan
                .tables
                .table(&key.child)
                .is_some_and(|table| !table.without_rowid);
            let prune = sql!(
                "DELETE FROM temp.{values} WHERE {} ISNULL OR EXISTS (SELECT 1 FROM {parent} p WHERE ({}) = ({}))",
                to.iter().joined(" ISNULL OR "),
                qualified(&"p".into(), &to),
                qualified(&values, &to)
            );
            // A limit of 0 saves the scan of a table that has no index on the key.
            let orphans = sql!(
                "SELECT {} FROM {child} c WHERE ({}) IN temp.{values} LIMIT -EXISTS (SELECT 1 FROM temp.{values})",
                if has_rowid {
                    "CAST(c._rowid_ AS INTEGER)"
                } else {
                    "NULL"
                },
                qualified(&"c".into(), &from)
            );
            watch.keys.push(WatchedKey {
                key,
                prune,
                orphans,
            });
        }
        db.execute_batch(&setup)?;
        Ok(Some(watch))
    }

    /// Returns the rows that the changes have left without a parent row.
    pub(crate) fn finish(self, db: &Connection) -> Result<Vec<Conflict>> {
        let mut conflicts = Vec::new();
        for WatchedKey {
            key,
            prune,
            orphans,
        } in self.keys
        {
            db.execute_batch(&prune)?;
            for rowid in db.prepare(&orphans)?.query_map([], |row| row.get(0))? {
                conflicts.push(conflict((
                    key.child.to_string(),
                    rowid?,
                    key.parent.to_string(),
                )));
            }
        }
        db.execute_batch(&self.cleanup)?;
        Ok(conflicts)
    }
}

/// Returns the referring and the referenced columns, or `None` if the key needs the full check.
fn watchable_columns<'k>(
    schema: &'k Schema,
    key: &'k ForeignKey,
) -> Option<(Vec<&'k Column>, Vec<&'k Column>)> {
    let from = plain_columns(
        schema,
        &key.child,
        key.columns.iter().map(|(from, _)| Some(from)),
    )?;
    let to = plain_columns(
        schema,
        &key.parent,
        key.columns.iter().map(|(_, to)| to.as_ref()),
    )?;
    // IN would not convert a child's number to its parent's text.
    let needs_conversion = from
        .iter()
        .zip(&to)
        .any(|(from, to)| to.affinity == Affinity::Text && from.affinity != to.affinity);
    if needs_conversion {
        return None;
    }
    Some((from, to))
}

/// Returns the columns, if all exist, are compared bytewise, and are not generated.
fn plain_columns<'k>(
    schema: &'k Schema,
    table: &str,
    names: impl Iterator<Item = Option<&'k Name>>,
) -> Option<Vec<&'k Column>> {
    // Only ordinary and shadow tables are tracked, which excludes virtual ones.
    let table = schema.table(table).filter(|table| table.is_tracked())?;
    let find = |name: &Name| {
        let column = &table.columns[table.position(name)?];
        (column.collation == Collation::Binary && column.generated == Generated::No)
            .then_some(column)
    };
    names.map(|name| find(name?)).collect()
}
