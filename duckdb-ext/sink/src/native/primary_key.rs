//! Decides when a native table gets its primary key.
//!
//! A small table gets it during its load. A large table gets it while the mirror is idle, once
//! scans have cost about as much as building the index will. Indexing ten million rows takes a
//! third of their load time, and the index stays in memory. An append-only table never needs it.
//! Neither does a table that changes in large batches, because one scan is cheaper than thousands
//! of lookups and index updates.
//!
//! Until the key exists, a query checks new rows for duplicates. That is almost free for ascending
//! keys.

use std::collections::HashMap;

use crate::netting::{Net, NetTable};
use crate::upsert::{self, Search};
use crate::{Batch, Connection, Target};
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::schema::{MirrorColumn, MirrorTable, Tables};
use maniac_model::source::{RowChange, Value};
use maniac_model::sql::{Name, Sql, ident, sql};

/// Tables with up to this many rows are indexed during their load, which takes milliseconds.
const EAGER_KEY_ROWS: u64 = 100_000;
/// Replaces `EAGER_KEY_ROWS` in low-lag mode, where the mirror may never be idle.
const LOW_LAG_EAGER_KEY_ROWS: u64 = 5_000_000;
/// One change through the index (14 us) costs as much as scanning this many keys (0.006 us each).
const READ_PER_CHANGE: u64 = 2_300;
/// Building the index (0.2 us per row) costs as much as this many full key scans.
const READS_PER_INDEX: u64 = 32;

/// Index lookups (8 us per key) beat a scan (0.006 us per row) above this many rows per changed
/// key.
const ROWS_PER_LISTED_KEY: u64 = 1_000;
/// The fixed cost of an index scan, expressed in key lookups.
const KEYS_PER_LIST: u64 = 100;
/// Planning a statement costs as much as scanning this many keys.
const ROWS_PER_PLAN: u64 = 50_000;

/// The index of the column `key` in the result of DESCRIBE.
const DESCRIBE_KEY: usize = 3;

/// Tracks which native tables still lack their primary key.
#[derive(Clone, Debug)]
pub(crate) struct PrimaryKeys {
    eager_key_rows: u64,
    /// The tables that could have a key but have none, by mirror name.
    unindexed: HashMap<Name, Unindexed>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Unindexed {
    rows: u64,
    /// The keys scanned so far, minus the equivalent cost of using an index.
    wasted_reads: u64,
}

impl Unindexed {
    /// Adds the cost that an index would have saved in one scan for this many keys.
    fn record_lookup(&mut self, keys: usize) {
        if keys > 0 {
            self.wasted_reads += self.rows.saturating_sub(keys as u64 * READ_PER_CHANGE);
        }
    }

    fn is_worth_a_key(&self) -> bool {
        self.wasted_reads >= self.rows * READS_PER_INDEX
    }
}

impl PrimaryKeys {
    pub(crate) fn new(low_lag: bool) -> PrimaryKeys {
        let eager_key_rows = if low_lag {
            LOW_LAG_EAGER_KEY_ROWS
        } else {
            EAGER_KEY_ROWS
        };
        PrimaryKeys {
            eager_key_rows,
            unindexed: HashMap::new(),
        }
    }

    /// Reads which tables lack a key, and their sizes, keeping the accumulated costs. Each table is
    /// queried by name, because listing tables would access every attached database.
    pub(crate) fn refresh(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        tables: &[&MirrorTable],
    ) -> Result<()> {
        let before = std::mem::take(&mut self.unindexed);
        for table in tables {
            if key_column(table).is_none() {
                continue;
            }
            let rows = match count_if_keyless(session, &target.table(&table.name)) {
                // The table has its key already, or is empty.
                Ok(None | Some(0)) => continue,
                Ok(Some(rows)) => rows,
                // A dropped table is ignored here, and detected when it is next written.
                Err(error) => {
                    tracing::debug!(table = table.name.as_str(), kind = ?error.kind(), "could not check for a primary key");
                    continue;
                }
            };
            let wasted_reads = before
                .get(&table.name)
                .map_or(0, |unindexed| unindexed.wasted_reads);
            self.unindexed
                .insert(table.name.clone(), Unindexed { rows, wasted_reads });
        }
        Ok(())
    }

    /// Adds the key to a newly loaded table if it is small, and otherwise starts tracking it.
    /// A table with secondary indexes gets it at any size, because DuckDB cannot add it later.
    pub(crate) fn filled(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        table: &MirrorTable,
        rows: u64,
    ) -> Result<()> {
        self.unindexed.remove(&table.name);
        // Only a table whose key is the rowid can have a primary key.
        let Some(statement) = add_key(target, table) else {
            return Ok(());
        };
        if rows <= self.eager_key_rows || table.has_indexes() {
            session.run(&statement)?;
        } else {
            let unindexed = Unindexed {
                rows,
                wasted_reads: 0,
            };
            self.unindexed.insert(table.name.clone(), unindexed);
        }
        Ok(())
    }

    /// Records that a table was renamed, or dropped if `to` is `None`.
    pub(crate) fn renamed(&mut self, from: &Name, to: Option<&Name>) {
        let unindexed = self.unindexed.remove(from);
        if let Some(unindexed) = unindexed
            && let Some(to) = to
        {
            self.unindexed.insert(to.clone(), unindexed);
        }
    }

    /// Chooses how to find `keys` keys among `rows` rows. `rows` is 0 if unknown.
    pub(crate) fn search(&self, table: &MirrorTable, rows: u64, keys: usize) -> Search {
        let has_key = key_column(table).is_some() && !self.unindexed.contains_key(&table.name);
        let has_many_keys = rows / ROWS_PER_LISTED_KEY <= keys as u64 + KEYS_PER_LIST;
        // `Recurring` scans with a cached plan, and `Scan` with a new one. `Index` and `Statistics`
        // list the keys, so that the primary key or the zone maps can find them.
        if (1..=ROWS_PER_PLAN).contains(&rows) {
            Search::Recurring
        } else if has_many_keys {
            Search::Scan
        } else if has_key {
            Search::Index
        } else {
            Search::Statistics
        }
    }

    /// Counts the lookups of `batch` towards the keys of its tables.
    pub(crate) fn record_lookups(&mut self, batch: &Batch<'_>) {
        if self.unindexed.is_empty() {
            return;
        }
        for table in batch.tables.iter() {
            let Some(unindexed) = self.unindexed.get_mut(&table.name) else {
                continue;
            };
            let changes = batch.commits.iter().flat_map(|commit| &commit.tables);
            let of_table = changes.filter(|changes| changes.table == table.source);
            let updates_and_deletes = of_table
                .flat_map(|changes| &changes.rows)
                .filter(|row| !matches!(row, RowChange::Insert(_)));
            unindexed.record_lookup(updates_and_deletes.count() + (batch.view_lookups)(table));
        }
    }

    /// Adds the keys that have become worthwhile, until `is_cancelled` returns true.
    ///
    /// Call this outside a transaction. If the same transaction also deletes rows, DuckDB 1.5.5
    /// logs an index that it cannot replay once those keys are reused, and the database no longer
    /// opens.
    ///
    /// DuckDB may refuse a key, for example while a reader still sees deleted rows. It is then
    /// retried after more lookups.
    pub(crate) fn add_due(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        tables: &Tables,
        is_cancelled: &(dyn Fn() -> bool + Sync),
    ) {
        for table in tables.iter() {
            let Some(unindexed) = self.unindexed.get_mut(&table.name) else {
                continue;
            };
            if !unindexed.is_worth_a_key() {
                continue;
            }
            let Some(statement) = add_key(target, table) else {
                continue;
            };
            match session.run_cancellable(&statement, is_cancelled) {
                Ok(_) => {
                    tracing::info!(table = table.name.as_str(), "primary key added");
                    self.unindexed.remove(&table.name);
                }
                // The build was cancelled, so the remaining keys wait for the next idle time.
                Err(error) if error.is_interrupt() => return,
                Err(_) => {
                    tracing::debug!(
                        table = table.name.as_str(),
                        "could not add the primary key; will retry"
                    );
                    // Halving the count postpones the next attempt until more scans have been
                    // wasted.
                    unindexed.wasted_reads /= 2;
                }
            }
        }
    }

    /// Returns false if an inserted key already exists in an unindexed table, which indicates
    /// drift. In an indexed table, DuckDB detects the duplicate itself.
    pub(crate) fn check(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
    ) -> Result<bool> {
        let Some(unindexed) = self.unindexed.get_mut(&table.name) else {
            return Ok(true);
        };
        let new_keys = changes.keys(|net| matches!(net, Net::Insert(_)));
        unindexed.rows += new_keys.len() as u64;
        // If no row is within the range of the new keys, none of them can be a duplicate.
        if !is_within(connection, table, &new_keys)? {
            return Ok(true);
        }
        unindexed.record_lookup(new_keys.len());
        Ok(upsert::count(connection, table, &new_keys)? == 0)
    }
}

/// Returns the number of a table's rows, or `None` if it has a primary key.
fn count_if_keyless(session: &Session, name: &Sql) -> Result<Option<u64>> {
    // DESCRIBE is used because pragma_table_info loses quotes within a name.
    let columns = session.query(&sql!("DESCRIBE {name}"))?;
    let has_key = columns
        .iter()
        .any(|column| column[DESCRIBE_KEY].as_deref() == Some("PRI"));
    if has_key {
        return Ok(None);
    }
    session.count(name).map(Some)
}

/// Returns the column that can be the primary key. Only a rowid qualifies, because other SQLite
/// keys may contain NULL or mixed types.
fn key_column(table: &MirrorTable) -> Option<&MirrorColumn> {
    match table.key.as_slice() {
        [index] if table.key_is_rowid => table.columns.get(*index),
        _ => None,
    }
}

/// Returns the statement that adds the key, if the table can have one. Indexing after a load costs
/// half as much as indexing during it.
fn add_key(target: &Target, table: &MirrorTable) -> Option<Sql> {
    let column = key_column(table)?;
    Some(sql!(
        "ALTER TABLE {} ADD PRIMARY KEY ({})",
        target.table(&table.name),
        ident(&column.name)
    ))
}

/// Returns true if the table has a row between the smallest and the largest of the keys, which is
/// rare.
fn is_within(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
    keys: &[&[Value]],
) -> Result<bool> {
    let numbers = || {
        keys.iter()
            .filter_map(|key| key.first().and_then(Value::as_integer))
    };
    // There is no range if there are no keys.
    let Some((min, max)) = numbers().min().zip(numbers().max()) else {
        return Ok(false);
    };
    let Some(index) = table.key.first() else {
        return Ok(false);
    };
    let column = ident(&table.columns[*index].name);
    let first_match = session.value(&sql!(
        "SELECT 'yes' FROM {} WHERE {column} BETWEEN {min} AND {max} LIMIT 1",
        target.table(&table.name)
    ))?;
    Ok(first_match.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_small_lookups_justify_a_key() {
        let lookups_until_key = |rows: u64, keys: usize| {
            let mut unindexed = Unindexed {
                rows,
                wasted_reads: 0,
            };
            for lookup in 1..1000 {
                unindexed.record_lookup(keys);
                if unindexed.is_worth_a_key() {
                    return Some(lookup);
                }
            }
            None
        };

        assert_eq!(lookups_until_key(10_000_000, 1), Some(33));
        assert_eq!(lookups_until_key(10_000_000, 2_000), Some(60));
        assert_eq!(
            lookups_until_key(10_000_000, 5_000),
            None,
            "reading all keys costs less"
        );
        assert_eq!(lookups_until_key(10_000_000, 0), None);
        assert_eq!(lookups_until_key(50_000_000, 5_000), Some(42));
    }
}
