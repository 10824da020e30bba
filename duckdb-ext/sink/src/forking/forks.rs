//! Preserves versions of a mirror's tables for other branches, by copy on write. Each such version
//! is a [`Fork`].
//!
//! ```text
//!   shop.orders   rows up to the maximum key at the fork ── _maniac_fork_3 (view) ─┐
//!                 original versions of changed rows ─────── _maniac_kept_3 ────────┴─ overlay
//! ```
//!
//! A row is saved before it first changes. The view is materialized before the table is dropped or
//! altered. Each mirror writes only to its own schema, so the two never conflict.

use std::sync::{Arc, Weak};

use crate::OldRows;
use crate::forking::Fork;
use crate::netting::{Net, NetTable};
use crate::{Connection, Locators, delta, upsert};
use maniac_duckdb_host::{Row, columns};
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, FORKS_TABLE, MirrorTable};
use maniac_model::source::Value;
use maniac_model::sql::{Joined, Name, Sql, ident, literal, sql};

/// The forks that other mirrors hold of this mirror's tables.
#[derive(Clone, Debug, Default)]
pub(crate) struct Forks {
    list: Vec<ForkEntry>,
    /// Fork numbers with guards that stay alive while the reading mirror is being created.
    guards: Vec<(i64, Weak<()>)>,
}

#[derive(Clone, Debug)]
struct ForkEntry {
    fork: Fork,
    /// The schema of the mirror that reads it.
    reader: String,
    /// The base table, or `None` once the fork has been materialized.
    table: Option<Name>,
    /// The maximum of the first key column at the fork, or `i64::MAX` if it is not an integer.
    bound: i64,
}

impl Forks {
    /// Loads the list of forks from the mirror's schema.
    pub(crate) fn read(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<()> {
        self.list.clear();
        // The list is created with the first fork.
        if target.columns(session, FORKS_TABLE).is_none() {
            return Ok(());
        }
        let rows = session.query(&sql!(
            "SELECT number::VARCHAR, reader, table_name, bound::VARCHAR FROM {}",
            target.table(FORKS_TABLE)
        ))?;
        for mut row in rows.into_iter().map(Row::from) {
            let fork = Fork {
                schema: target.schema.to_string(),
                number: row.get()?,
                // Only the reader needs the row count, which it stores itself.
                rows: 0,
            };
            self.list.push(ForkEntry {
                fork,
                reader: row.get()?,
                table: row.optional()?,
                bound: row.get()?,
            });
        }
        Ok(())
    }

    /// Forks a table. The fork is kept at least until `guard` is dropped.
    pub(crate) fn add(
        &mut self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
        table: &MirrorTable,
        reader: &str,
        guard: &Arc<()>,
    ) -> Result<Fork> {
        let list = target.table(FORKS_TABLE);
        session.run(&sql!(
            "CREATE TABLE IF NOT EXISTS {list} (number BIGINT, reader VARCHAR, table_name VARCHAR, bound BIGINT)"
        ))?;

        // If the key begins with an integer, its maximum bounds the fork. Rows that are appended
        // later then need no tombstones.
        let integer_key = table
            .key_columns()
            .next()
            .filter(|first| first.column_type == ColumnType::BigInt)
            .map(|first| ident(&first.name));
        let name = target.table(&table.name);
        let rows = session.count(&name)?;
        let (bound, within) = match integer_key {
            None => (i64::MAX, Sql::new("true")),
            Some(first) => {
                let max =
                    session.parsed_value(&sql!("SELECT max({first})::VARCHAR FROM {name}"))?;
                // The maximum is NULL for an empty table.
                let bound = max.unwrap_or(i64::MIN);
                // SQLite allows NULL in every key except a rowid.
                let or_null = if table.key_is_rowid {
                    Sql::default()
                } else {
                    sql!(" OR {first} IS NULL")
                };
                (bound, sql!("{first} <= {bound}{or_null}"))
            }
        };

        // An overlay may still refer to a number from before the schema was dropped and recreated.
        // Taking numbers from the clock prevents their reuse.
        let unused = sql!("SELECT greatest(max(number) + 1, epoch_us(now()))::VARCHAR FROM {list}");
        let unused = session.parsed_value(&unused)?.unwrap_or_default();
        let fork = Fork {
            schema: target.schema.to_string(),
            number: unused,
            rows,
        };
        session.run(&sql!(
            "INSERT INTO {list} VALUES ({}, {}, {}, {bound})",
            fork.number,
            literal(reader),
            literal(&table.name)
        ))?;

        // `kept` names the delta for the saved rows, and `unchanged` the view of the live table.
        delta::create(connection, table, &fork.kept())?;
        let names = delta::columns_of(table);
        let rows = sql!(
            "SELECT {names} FROM {} WHERE {within}",
            target.table_in_view(&table.name)
        );
        session.run(&sql!(
            "CREATE VIEW {} AS {rows}",
            target.table(&fork.unchanged())
        ))?;

        self.guards.push((fork.number, Arc::downgrade(guard)));
        let reader = reader.to_string();
        let table = Some(table.name.clone());
        self.list.push(ForkEntry {
            fork: fork.clone(),
            reader,
            table,
            bound,
        });
        Ok(fork)
    }

    /// Returns true if a fork still depends on this table.
    pub(crate) fn has(&self, table: &Name) -> bool {
        self.list
            .iter()
            .any(|entry| entry.table.as_ref() == Some(table))
    }

    /// Returns the names of the tables that store the forks' rows.
    pub(crate) fn tables(&self) -> Vec<Name> {
        let materialized = self
            .list
            .iter()
            .filter(|entry| entry.table.is_none())
            .map(|entry| entry.fork.unchanged());
        self.list
            .iter()
            .map(|entry| entry.fork.kept())
            .chain(materialized)
            .map(Name::from)
            .collect()
    }

    /// Returns the forks that no mirror reads any more.
    pub(crate) fn idle(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Vec<Fork> {
        // Check the guards first: once a guard is gone, its mirror's tables are visible below.
        self.guards.retain(|(_, guard)| guard.strong_count() > 0);
        let is_idle = |entry: &&ForkEntry| {
            let is_guarded = self
                .guards
                .iter()
                .any(|(number, _)| *number == entry.fork.number);
            // A reader uses a fork for as long as it has the table of its own changes to it.
            !is_guarded
                && columns(session, &target.catalog, &entry.reader, &entry.fork.own()).is_none()
        };
        self.list
            .iter()
            .filter(is_idle)
            .map(|entry| entry.fork.clone())
            .collect()
    }

    pub(crate) fn remove(&mut self, connection: &Connection, forks: &[Fork]) -> Result<()> {
        for entry in self
            .list
            .extract_if(.., |entry| forks.contains(&entry.fork))
        {
            entry.remove(connection)?;
        }
        Ok(())
    }

    /// Saves the rows that are about to change in each fork of the table.
    pub(crate) fn preserve_rows(
        &self,
        connection: &Connection,
        table: &MirrorTable,
        is_overlay: bool,
        changes: &NetTable,
    ) -> Result<()> {
        for entry in &self.list {
            if entry.table.as_ref() == Some(&table.name) {
                entry.preserve_rows(connection, table, is_overlay, changes)?;
            }
        }
        Ok(())
    }

    /// Makes the forks independent of a table that is about to be dropped or altered. If its rows
    /// are invalid, removes the forks instead.
    pub(crate) fn detach(
        &mut self,
        connection: &Connection,
        table: &Name,
        rows: OldRows,
    ) -> Result<()> {
        let mut remaining = Vec::new();
        for mut entry in std::mem::take(&mut self.list) {
            if entry.table.as_ref() == Some(table) {
                // A fork that cannot be preserved is removed, and its reader then reloads the
                // table.
                if rows == OldRows::Invalid || !entry.materialize(connection)? {
                    entry.remove(connection)?;
                    continue;
                }
                entry.table = None;
            }
            remaining.push(entry);
        }
        self.list = remaining;
        Ok(())
    }
}

impl ForkEntry {
    /// Saves the old rows that `changes` will replace, and hides the keys that they will add.
    fn preserve_rows(
        &self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
        table: &MirrorTable,
        is_overlay: bool,
        changes: &NetTable,
    ) -> Result<()> {
        // Keys above the bound are outside the fork's view, and need no entry.
        let keys_in_fork = |is_selected: &dyn Fn(&Net) -> bool| {
            let mut keys = changes.keys(is_selected);
            keys.retain(|key| {
                key.first()
                    .and_then(Value::as_integer)
                    .is_none_or(|first| first <= self.bound)
            });
            keys
        };

        // Save the rows that exist. After type conversion, a new key may equal that of an existing
        // row, so then all keys are looked up.
        let with_rows = keys_in_fork(&|net| net.was_there() || table.keys_may_clash());
        let kept = self.fork.kept();
        if !with_rows.is_empty() {
            // Use the delta's columns after `GONE`. The table may have gained columns since the
            // fork.
            let columns = target.columns(session, &kept).unwrap_or_default();
            let columns: Vec<Sql> = columns
                .into_iter()
                .skip(1)
                .map(|(name, _)| ident(&name))
                .collect();
            let names = columns.iter().joined(", ");
            let key = table.key_list();
            let kept = target.table(&kept);
            // The anti join keeps only the first saved version of each row.
            let save = |rows: &Sql| {
                session.run(&sql!(
                    "INSERT INTO {kept} SELECT false, {names} FROM (SELECT t.* FROM {rows}) ANTI JOIN {kept} USING ({key})"
                ))
            };
            // An overlay is a view, which has no rowids, so a locator cannot find its rows. A
            // locator is an index in memory from keys to rowids.
            if Locators::suit(table) && !is_overlay {
                let located = connection
                    .locators
                    .select(session, target, table, &with_rows)?;
                save(&sql!("{located} AS t"))?;
            } else {
                upsert::of_keys(session, target, table, &with_rows, save)?;
            }
        }

        // Hide the rows that the fork never had. A mapping's row filter may have left out a key
        // that the source had, so any key may be new to the table. Keys that were saved above get
        // no tombstone.
        let new_keys = keys_in_fork(&|net| !net.was_there() || upsert::has_row_filter(table));
        delta::hide_new(connection, table, &kept, &new_keys)
    }

    /// Replaces the view with a table. Returns false if the view cannot be copied, for example
    /// because a user dropped the base table.
    fn materialize(
        &self,
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<bool> {
        let name = target.table(&self.fork.unchanged());
        let filled = target.table("_maniac_filled");
        if let Err(error) = session.run(&sql!("CREATE TABLE {filled} AS FROM {name}")) {
            tracing::warn!(reader = self.reader, kind = ?error.kind(), "could not materialize a fork");
            return Ok(false);
        }
        session.run(&sql!("DROP VIEW {name}"))?;
        session.run(&sql!(
            "ALTER TABLE {filled} RENAME TO {}",
            ident(&self.fork.unchanged())
        ))?;
        let list = target.table(FORKS_TABLE);
        session.run(&sql!(
            "UPDATE {list} SET table_name = NULL WHERE number = {}",
            self.fork.number
        ))?;
        Ok(true)
    }

    /// Drops the fork's tables, and deletes it from the stored list.
    fn remove(
        &self,
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<()> {
        let kind = if self.table.is_some() {
            "VIEW"
        } else {
            "TABLE"
        };
        session.run(&sql!(
            "DROP {kind} IF EXISTS {}",
            target.table(&self.fork.unchanged())
        ))?;
        session.run(&sql!(
            "DROP TABLE IF EXISTS {}",
            target.table(&self.fork.kept())
        ))?;
        session.run(&sql!(
            "DELETE FROM {} WHERE number = {}",
            target.table(FORKS_TABLE),
            self.fork.number
        ))?;
        Ok(())
    }
}
