//! When a native table gets its primary key: with its copy if it is small, later if it is large, once doing without has cost
//! about as much as the key will.
//!
//! A key over ten million rows takes a third of the time of their copy, and its index stays in memory. A table that only
//! ever grows has no use for it: rows are found by their keys when they change or go. A table that changes in large batches
//! has none either: to read the key of every row once costs less than to find thousands of rows one by one, and to keep the
//! index right. Until the key is there, that it would refuse no new row is checked by a query, which costs next to
//! nothing where keys grow.

use std::collections::HashMap;

use crate::error::Result;
use crate::host::Session;
use crate::schema::{MirrorColumn, MirrorTable, quote};
use crate::source::{RowChange, Value};
use crate::target::netting::{Net, NetTable};
use crate::target::upsert::{self, Search};
use crate::target::{Batch, Target};

/// Up to so many rows the key comes with the copy: it takes milliseconds.
const WITH_THE_COPY: u64 = 100_000;
/// The same where little lag is wanted. Later the key would hold up a batch, for half a second with a million rows.
const WITH_THE_COPY_FOR_LOW_LAG: u64 = 5_000_000;
/// With an index, a row that changes costs as much as the keys of so many rows do that are read without (14 us for finding it by
/// a list and for its index, and 0.006 us each).
const READ_PER_CHANGE: u64 = 2_300;
/// To make the index costs as much as to read the keys of all rows so many times (0.2 us each).
const READS_PER_INDEX: u64 = 32;

/// From so many rows a key that is changed, lists of the keys, each row found by the index, cost less than a condition on the
/// key of every row (8 us a key, and 0.006 us a row).
const ROWS_PER_LISTED_KEY: u64 = 1_000;
/// To begin with the index costs as much as to find so many keys by it.
const KEYS_PER_LIST: u64 = 100;
/// To read the keys of so many rows costs as much as to plan a statement.
const ROWS_PER_PLAN: u64 = 50_000;

/// How it stands with the keys of a mirror's native tables, by their names in the mirror.
#[derive(Clone, Debug)]
pub struct PrimaryKeys {
    with_the_copy: u64,
    /// Tables that can have a key and have none.
    missing: HashMap<String, Missing>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Missing {
    rows: u64,
    /// Rows whose keys were read in vain, less what an index would have cost.
    in_vain: u64,
}

impl Missing {
    /// Counts a look for the rows of so many keys.
    fn look_for(&mut self, keys: usize) {
        if keys > 0 {
            self.in_vain += self.rows.saturating_sub(keys as u64 * READ_PER_CHANGE);
        }
    }

    fn is_worth_a_key(&self) -> bool {
        self.in_vain >= self.rows * READS_PER_INDEX
    }
}

impl PrimaryKeys {
    pub fn new(low_lag: bool) -> PrimaryKeys {
        let with_the_copy = if low_lag { WITH_THE_COPY_FOR_LOW_LAG } else { WITH_THE_COPY };
        PrimaryKeys { with_the_copy, missing: HashMap::new() }
    }

    /// Reads which tables have no key, with their sizes. What was counted of looks stays. Tables are asked for by name:
    /// a list of all tables would look into every attached database.
    pub fn refresh(&mut self, session: &Session, target: &Target, tables: &[&MirrorTable]) -> Result<()> {
        let before = std::mem::take(&mut self.missing);
        for table in tables.iter().filter(|table| key_column(table).is_some()) {
            let name = target.table(&table.name);
            // Not pragma_table_info, which takes a name as text and loses the quotes in it.
            // A table that somebody dropped is missed when its rows are.
            let rows = session.value(&format!(
                "SELECT count(*)::VARCHAR FROM {name} WHERE NOT (SELECT bool_or(key IS NOT DISTINCT FROM 'PRI') \
                 FROM (DESCRIBE {name}))"
            ));
            let rows = rows.unwrap_or(None);
            if let Some(rows) = rows.and_then(|rows| rows.parse().ok()).filter(|rows| *rows > 0) {
                let in_vain = before.get(&table.name).map_or(0, |missing| missing.in_vain);
                self.missing.insert(table.name.clone(), Missing { rows, in_vain });
            }
        }
        Ok(())
    }

    /// A table was made and filled with so many rows: it gets its key if it is small.
    pub fn filled(&mut self, session: &Session, target: &Target, table: &MirrorTable, rows: u64) -> Result<()> {
        self.missing.remove(&table.name);
        match add_key(target, table) {
            Some(statement) if rows <= self.with_the_copy => drop(session.run(&statement)?),
            Some(_) => drop(self.missing.insert(table.name.clone(), Missing { rows, in_vain: 0 })),
            None => {}
        }
        Ok(())
    }

    /// A table has another name, or is gone.
    pub fn renamed(&mut self, from: &str, to: Option<&str>) {
        if let (Some(missing), Some(to)) = (self.missing.remove(from), to) {
            self.missing.insert(to.to_string(), missing);
        }
    }

    /// How the rows of so many keys are to be found in a table of so many rows; 0 if they were not counted.
    pub fn search(&self, table: &MirrorTable, rows: u64, keys: usize) -> Search {
        let has_key = key_column(table).is_some() && !self.missing.contains_key(&table.name);
        match rows / ROWS_PER_LISTED_KEY <= keys as u64 + KEYS_PER_LIST {
            _ if (1..=ROWS_PER_PLAN).contains(&rows) => Search::Recurring,
            true => Search::Scan,
            false if has_key => Search::Index,
            false => Search::Statistics,
        }
    }

    /// Gives tables the keys that pay by now, with what the commits will look for. To be called before a transaction: in one that
    /// deletes rows of the table too, DuckDB 1.5.5 writes an index into its write-ahead log that it cannot replay once
    /// the rows' keys are used again, and the database could not be opened any more. A key may be refused, for example
    /// while somebody reads who still sees rows that were deleted before; it is tried again some looks later.
    pub fn add_due(&mut self, session: &Session, target: &Target, batch: &Batch<'_>) {
        if self.missing.is_empty() {
            return;
        }
        for table in batch.tables.iter() {
            let Some(missing) = self.missing.get_mut(&table.name) else { continue };
            let changes = batch.commits.iter().flat_map(|commit| &commit.tables);
            let of_table = changes.filter(|changes| changes.table.eq_ignore_ascii_case(&table.source));
            let known = of_table.flat_map(|changes| &changes.rows).filter(|row| !matches!(row, RowChange::Insert(_)));
            missing.look_for(known.count() + (batch.sought)(table));
            if !missing.is_worth_a_key() {
                continue;
            }
            match add_key(target, table).is_some_and(|statement| session.run(&statement).is_ok()) {
                true => drop(self.missing.remove(&table.name)),
                false => missing.in_vain /= 2,
            }
        }
    }

    /// Whether the table can take new rows: false if one of their keys is in it already, so that the mirror is not what it should
    /// be. A table with a key tells by itself.
    pub fn check(
        &mut self,
        session: &Session,
        target: &Target,
        table: &MirrorTable,
        changes: &NetTable,
    ) -> Result<bool> {
        let Some(missing) = self.missing.get_mut(&table.name) else { return Ok(true) };
        let new = changes.changes.iter().filter(|(_, net)| matches!(net, Net::Insert(_)));
        let new: Vec<&[Value]> = new.map(|(key, _)| key.as_slice()).collect();
        missing.rows += new.len() as u64;
        let within = is_within(session, target, table, &new)?;
        if within {
            missing.look_for(new.len());
        }
        Ok(!within || upsert::count(session, target, table, &new)? == 0)
    }
}

/// The column that can be the table's primary key. A rowid is an integer that is always there, and a key makes finding a few of
/// them in a large table cheap. Other keys of SQLite may hold NULL or several types.
fn key_column(table: &MirrorTable) -> Option<&MirrorColumn> {
    match table.key.as_slice() {
        [place] if table.key_is_rowid => table.columns.get(*place),
        _ => None,
    }
}

/// The statement that gives a filled table its key, if it can have one. An index over rows that are there costs half of one
/// that grows with them.
fn add_key(target: &Target, table: &MirrorTable) -> Option<String> {
    let column = key_column(table)?;
    Some(format!("ALTER TABLE {} ADD PRIMARY KEY ({})", target.table(&table.name), quote(&column.name)))
}

/// Whether the table has rows between the least and the greatest of some keys, which most often it hasn't.
fn is_within(session: &Session, target: &Target, table: &MirrorTable, keys: &[&[Value]]) -> Result<bool> {
    let numbers = || keys.iter().filter_map(|key| key.first().and_then(Value::as_integer));
    let (Some(least), Some(greatest), Some(place)) = (numbers().min(), numbers().max(), table.key.first()) else {
        return Ok(false);
    };
    let column = quote(&table.columns[*place].name);
    let found = session.value(&format!(
        "SELECT 'yes' FROM {} WHERE {column} BETWEEN {least} AND {greatest} LIMIT 1",
        target.table(&table.name)
    ))?;
    Ok(found.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_pays_where_few_rows_are_looked_for_again_and_again() {
        let looks = |rows: u64, keys: usize| {
            let mut missing = Missing { rows, in_vain: 0 };
            (1..1000).find(|_| {
                missing.look_for(keys);
                missing.is_worth_a_key()
            })
        };
        assert_eq!(looks(10_000_000, 1), Some(33));
        assert_eq!(looks(10_000_000, 2_000), Some(60));
        assert_eq!(looks(10_000_000, 5_000), None, "reading all keys costs less");
        assert_eq!(looks(10_000_000, 0), None);
        assert_eq!(looks(50_000_000, 5_000), Some(42));
    }
}
