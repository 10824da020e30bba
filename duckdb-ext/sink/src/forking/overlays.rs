//! Maintains overlays, which store only the rows that differ from another mirror's [`Fork`].
//!
//! ```text
//!   a fork of shop.orders          rows whose keys are not in the delta ─┐
//!   shop__dev._maniac_own_3_shop   the branch's rows and tombstones ─────┴─ shop__dev.orders
//! ```
//!
//! An overlay is replaced by a full copy when its columns change or too many of its rows differ.

use std::collections::{HashMap, HashSet};

use crate::delta::{self, GONE};
use crate::forking::Fork;
use crate::netting::{Net, NetTable};
use crate::plain_keys::{changes_plain_keys, has_plain_keys};
use crate::upsert::{Outcome, Search};
use crate::{Connection, Target, upsert};
use maniac_base::Version;
use maniac_duckdb_host::{Row, Session, columns};
use maniac_model::error::Result;
use maniac_model::schema::{FORKS_TABLE, MirrorTable, OVERLAYS_TABLE};
use maniac_model::sql::{Name, Sql, literal, sql};

/// The number of differing rows that never triggers a full copy, however small the table is.
const TOLERATED_ROWS: u64 = 100_000;
/// A full copy replaces a large overlay once more than one row in this many differs.
const ROWS_PER_DIFFERING: u64 = 10;

/// The thoroughness with which overlays are checked.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum OverlayCheck {
    /// The overlay's fork must exist.
    ForkExists,
    /// Its view must also be readable. That costs a statement for each overlay.
    ViewIsReadable,
}

/// The tables of this mirror that are overlays on the forks of other mirrors.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overlays {
    /// The fork under each overlay, by mirror table name.
    forks: HashMap<Name, Fork>,
    /// Whether all keys of an overlay are plain (see `plain_keys`), once that has been checked.
    has_plain_keys: HashMap<Name, bool>,
}

impl Overlays {
    /// Loads the list of overlays from the mirror's schema.
    pub(crate) fn read(
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<Overlays> {
        // The list is created with the first overlay.
        if target.columns(session, OVERLAYS_TABLE).is_none() {
            return Ok(Overlays::default());
        }
        let rows = session.query(&sql!(
            "SELECT table_name, fork_schema, fork_number::VARCHAR, fork_rows::VARCHAR FROM {}",
            target.table(OVERLAYS_TABLE)
        ))?;
        let mut forks = HashMap::new();
        for mut row in rows.into_iter().map(Row::from) {
            let table = row.get()?;
            let fork = Fork {
                schema: row.get()?,
                number: row.get()?,
                rows: row.get()?,
            };
            forks.insert(table, fork);
        }
        Ok(Overlays {
            forks,
            ..Overlays::default()
        })
    }

    /// Returns the fork under a table, if the table is an overlay.
    pub(crate) fn fork(&self, table: &Name) -> Option<&Fork> {
        self.forks.get(table)
    }

    /// Returns the names of the overlays' deltas.
    pub(crate) fn tables(&self) -> Vec<Name> {
        self.forks.values().map(Fork::own).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.forks.is_empty()
    }

    /// Returns the overlays that fail the check.
    pub(crate) fn lost(
        &self,
        connection: &Connection,
        check: OverlayCheck,
    ) -> Result<HashSet<&Name>> {
        let mut numbers_by_schema: HashMap<&str, HashSet<i64>> = HashMap::new();
        for fork in self.forks.values() {
            if !numbers_by_schema.contains_key(fork.schema.as_str()) {
                numbers_by_schema.insert(&fork.schema, fork_numbers(connection, &fork.schema)?);
            }
        }

        let mut lost = HashSet::new();
        for (table, fork) in &self.forks {
            let exists = numbers_by_schema[fork.schema.as_str()].contains(&fork.number);
            if !exists || (check == OverlayCheck::ViewIsReadable && !is_readable(connection, table))
            {
                lost.insert(table);
            }
        }
        Ok(lost)
    }

    /// Creates an overlay on a fork.
    pub(crate) fn add(
        &mut self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
        table: &MirrorTable,
        fork: &Fork,
    ) -> Result<()> {
        let list = target.table(OVERLAYS_TABLE);
        session.run(&sql!(
            "CREATE TABLE IF NOT EXISTS {list} (table_name VARCHAR, fork_schema VARCHAR, fork_number BIGINT, \
             fork_rows BIGINT)"
        ))?;
        session.run(&sql!(
            "INSERT INTO {list} VALUES ({}, {}, {}, {})",
            literal(&table.name),
            literal(&fork.schema),
            fork.number,
            fork.rows
        ))?;
        // `own` names the delta that holds this branch's changes.
        delta::create(connection, table, &fork.own())?;
        session.run(&sql!(
            "CREATE VIEW {} AS {}",
            target.table(&table.name),
            view(target, table, fork)
        ))?;
        connection.comment_on_view(&table.name)?;
        self.forks.insert(table.name.clone(), fork.clone());
        Ok(())
    }

    /// Drops a table if it is an overlay, and returns whether it was.
    pub(crate) fn remove(
        &mut self,
        Connection {
            session,
            target,
            locators,
            ..
        }: &Connection,
        table: &Name,
    ) -> Result<bool> {
        let Some(fork) = self.forks.remove(table) else {
            return Ok(false);
        };
        self.has_plain_keys.remove(table);
        locators.forget(&fork.own());
        session.run(&sql!("DROP VIEW IF EXISTS {}", target.table(table)))?;
        session.run(&sql!("DROP TABLE IF EXISTS {}", target.table(&fork.own())))?;
        let list = target.table(OVERLAYS_TABLE);
        session.run(&sql!(
            "DELETE FROM {list} WHERE table_name = {}",
            literal(table)
        ))?;
        Ok(true)
    }

    /// Writes the changes of a batch that ends with version `at`. Returns `None` unless the table
    /// is an overlay.
    pub(crate) fn write(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
        at: Option<Version>,
    ) -> Result<Option<Outcome>> {
        let Some(delta_name) = self.fork(&table.name).map(Fork::own) else {
            return Ok(None);
        };
        // A delta row hides every row with its key. After a clash, the caller must copy the table
        // instead.
        if self.may_clash(connection, table, changes, at)?
            && hides_others(connection, table, changes)?
        {
            return Ok(Some(Outcome::Clashed));
        }
        delta::write(connection, table, &delta_name, Search::Scan, changes).map(Some)
    }

    /// Returns false if no changed key can collide with another one. The source's keys are read
    /// only once.
    fn may_clash(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
        at: Option<Version>,
    ) -> Result<bool> {
        if !table.keys_may_clash() {
            return Ok(false);
        }
        // Without a version, the source's keys cannot be checked, so a clash is assumed to be
        // possible.
        let Some(at) = at else {
            return Ok(true);
        };
        let are_plain = changes_plain_keys(table, changes)
            && match self.has_plain_keys.get(&table.name) {
                Some(cached) => *cached,
                None => has_plain_keys(&*connection.source, table, at)?,
            };
        self.has_plain_keys.insert(table.name.clone(), are_plain);
        Ok(!are_plain)
    }
}

/// Returns the numbers of the forks that the mirror in `schema` lists.
fn fork_numbers(
    Connection {
        session, target, ..
    }: &Connection,
    schema: &str,
) -> Result<HashSet<i64>> {
    let mut numbers = HashSet::new();
    // That mirror has no forks, or has been dropped.
    if columns(session, &target.catalog, schema, FORKS_TABLE).is_none() {
        return Ok(numbers);
    }
    let list = target.with_schema(schema).table(FORKS_TABLE);
    for row in session.query(&sql!("SELECT number::VARCHAR FROM {list}"))? {
        numbers.insert(Row::from(row).get()?);
    }
    Ok(numbers)
}

/// Returns true if a changed key collides with the key of another row, which the change would hide.
fn hides_others(connection: &Connection, table: &MirrorTable, changes: &NetTable) -> Result<bool> {
    let count_rows = |keys: &[&_]| {
        if keys.is_empty() {
            Ok(0)
        } else {
            upsert::count(connection, table, keys)
        }
    };
    let new = changes.keys(|net| !net.was_there());
    let old = changes.keys(Net::was_there);
    // A new key must match no row, and an existing key only its own.
    Ok(count_rows(&new)? > 0 || count_rows(&old)? > old.len() as u64)
}

/// Returns a value that changes whenever a schema or view is created or dropped in any database.
pub(crate) fn catalog_fingerprint(session: &Session) -> Result<Option<String>> {
    session.value(
        "SELECT concat((SELECT sum(hash(database_name, oid)) FROM duckdb_schemas()), ' ', \
         (SELECT sum(hash(database_name, view_oid)) FROM duckdb_views()))",
    )
}

/// Returns true if the overlay's view and everything it depends on exist.
pub(crate) fn is_readable(
    Connection {
        session, target, ..
    }: &Connection,
    table: &str,
) -> bool {
    session.bind(&sql!("FROM {}", target.table(table))).is_ok()
}

/// Returns true if so many rows differ that a full copy should replace the overlay.
pub(crate) fn is_worth_copying(
    Connection {
        session, target, ..
    }: &Connection,
    fork: &Fork,
) -> Result<bool> {
    let kept = target.with_schema(&fork.schema).table(&fork.kept());
    let own = target.table(&fork.own());
    let differing: Option<u64> = session.parsed_value(&sql!(
        "SELECT ((SELECT count(*) FROM {own}) + (SELECT count(*) FROM {kept}))::VARCHAR"
    ))?;
    Ok(differing.unwrap_or(0) > (fork.rows / ROWS_PER_DIFFERING).max(TOLERATED_ROWS))
}

/// Returns the view's query. A single anti join removes the base rows that either delta hides.
fn view(target: &Target, table: &MirrorTable, fork: &Fork) -> Sql {
    let key = table.key_list();
    let names = delta::columns_of(table);
    let below = target.with_schema(&fork.schema);
    let unchanged = below.table_in_view(&fork.unchanged());
    let kept = below.table_in_view(&fork.kept());
    let own = target.table_in_view(&fork.own());
    sql!(
        "SELECT {names} FROM {unchanged} \
         ANTI JOIN (SELECT {key} FROM {kept} UNION ALL SELECT {key} FROM {own}) USING ({key}) \
         UNION ALL SELECT {names} FROM {kept} ANTI JOIN {own} USING ({key}) WHERE NOT {GONE} \
         UNION ALL SELECT {names} FROM {own} WHERE NOT {GONE}"
    )
}
