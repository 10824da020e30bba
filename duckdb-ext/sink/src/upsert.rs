//! Applies a table's [net changes](crate::netting::Net): completes patched rows, deletes old rows,
//! and inserts new ones.
//!
//! It finds the old rows with the help of a [`KeyFilter`] or the [`Locators`](crate::Locators),
//! where those suit the key.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::Target;
use super::key_filter::KeyFilter;
use super::netting::{Net, NetTable};
use super::rows_job::{fitted, register_rows};
use crate::Connection;
use crate::locator::Keys;
use maniac_duckdb_host::{Session, TableWriter};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Cell, ColumnType, Fitted, MirrorTable, Tables, typed_literal};
use maniac_model::source::{Row, Value};
use maniac_model::sql::{Joined, Name, Sql, ident, sql};

/// The most keys in an IN list, which an index or zone maps can answer. For more keys a scan is
/// faster, unless the table is large and indexed. DuckDB uses an index for up to 2,048 keys.
const LISTED_KEYS: usize = 2_000;
const LISTED_BYTES: usize = 1 << 20;

/// Up to this many values are inserted into a native table with a cached plan. DuckDB's appender is
/// cheaper per value, but plans every time.
const FEW_VALUES: usize = 4_000;
/// The byte limit for inserts with a cached plan, which make an extra copy of the rows.
const FEW_BYTES: usize = 1 << 20;

/// The session's temporary tables, which are recreated for each use.
const KEYS: &str = "_maniac_keys";
const PATCHES: &str = "_maniac_patches";
const PATCHED: &str = "_maniac_patched";

/// The result of applying a table's changes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outcome {
    /// All changes were written.
    Applied,
    /// The table does not have the expected rows, for example because another client changed it.
    Diverged,
    /// Two source keys convert to the same mirror key. Rows with unchanged keys are unaffected.
    Clashed,
}

impl Outcome {
    /// Classifies an unexpected number of `rows` found for `keys` keys.
    fn of_count(table: &MirrorTable, rows: u64, keys: usize) -> Outcome {
        // Surplus rows are explained if distinct source keys can be equal in the mirror's types.
        if rows > keys as u64 && table.keys_may_clash() {
            Outcome::Clashed
        } else {
            Outcome::Diverged
        }
    }
}

/// The access method for finding rows by key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Search {
    /// Uses the table's index, with as many IN lists as necessary.
    Index,
    /// Uses an IN list if there are few keys, so that statistics can prune the scan.
    Statistics,
    /// Scans all keys of a small table.
    Scan,
    /// Scans with a cached plan, for a native table so small that planning would dominate.
    Recurring,
}

impl Search {
    /// Splits the keys into one chunk per statement.
    pub(crate) fn parts<K>(self, keys: &[K]) -> impl Iterator<Item = &[K]> {
        let size = if self == Search::Index {
            LISTED_KEYS
        } else {
            keys.len().max(1)
        };
        keys.chunks(size)
    }

    /// Adds a WHERE clause for the keys to a DELETE or UPDATE on alias `t`, and runs it. Returns
    /// the number of changed rows, or `None` if the keys require a join.
    pub(crate) fn change(
        self,
        session: &Session,
        (target, table): (&Target, &MirrorTable),
        statement: &Sql,
        keys: &[&[Value]],
    ) -> Option<Result<u64>> {
        // This predicate has no constants, so the statement's text recurs and its plan is reused.
        if self == Search::Recurring
            && let Some((filter, column)) = key_filter(session, table, keys)
        {
            let condition = filter.recurring(&sql!("t.{column}"));
            return Some(session.run_recurring(&sql!("{statement} WHERE {condition}")));
        }
        let (condition, _filter) = self.condition(session, (target, table), keys)?;
        Some(target.change(session, &sql!("{statement} WHERE {condition}")))
    }

    /// Returns a predicate on alias `t` for the keys, and a filter that must outlive the statement.
    /// Returns `None` if the keys require a join.
    fn condition(
        self,
        session: &Session,
        (target, table): (&Target, &MirrorTable),
        keys: &[&[Value]],
    ) -> Option<(Sql, Option<KeyFilter>)> {
        let by_list = || {
            // For a composite key, the lists may match other rows too.
            if table.key.len() != 1 {
                return None;
            }
            Some((listed(table, keys, "t.")?, None))
        };
        let by_filter = || {
            let (filter, column) = key_filter(session, table, keys)?;
            Some((filter.condition(&sql!("t.{column}")), Some(filter)))
        };

        let numbers = keys.iter().filter_map(|key| key.first()?.as_integer());
        // Try the cheaper form first. Each is `None` for the keys that it cannot express.
        let prefers_filter = if target.is_lake() {
            keys.len() > LISTED_KEYS || KeyFilter::pays_in_lake(numbers)
        } else {
            self == Search::Scan && keys.len() > 1
        };
        if prefers_filter {
            by_filter().or_else(by_list)
        } else {
            by_list().or_else(by_filter)
        }
    }
}

/// Applies a table's changes in the caller's transaction. Every value must fit its column.
pub(crate) fn apply(
    connection: &Connection,
    table: &MirrorTable,
    search: Search,
    changes: &NetTable,
) -> Result<Outcome> {
    apply_with(connection, table, changes, |keys| {
        delete_by(connection, table, search, keys)
    })
}

/// Like [`apply`]. `delete` deletes the rows with some keys, and returns their number.
pub(crate) fn apply_with(
    connection: &Connection,
    table: &MirrorTable,
    changes: &NetTable,
    delete: impl FnOnce(&[&[Value]]) -> Result<u64>,
) -> Result<Outcome> {
    // Complete the patches while the old rows still exist.
    let patches: Vec<&[Option<Value>]> = changes
        .changes
        .iter()
        .filter_map(|(_, net)| match net {
            Net::Patch(values) => Some(values.as_slice()),
            _ => None,
        })
        .collect();
    // A mapped table does not store the source's columns, so it cannot complete a patch.
    if !patches.is_empty() && table.projection.is_some() {
        return Ok(Outcome::Diverged);
    }
    let completed = if patches.is_empty() {
        0
    } else {
        complete(connection, table, &patches)?
    };
    // Each patch must have found exactly one row. `of_count` classifies any other number.
    if completed != patches.len() as u64 {
        return Ok(Outcome::of_count(table, completed, patches.len()));
    }

    let old_keys = changes.keys(Net::was_there);
    let deleted = delete(&old_keys)?;
    // A row filter may have omitted some of the rows from the mirror. A shortfall is a sign of drift
    // only if their number is known.
    let expected = changes.included_before.unwrap_or(old_keys.len() as u64);
    let may_fall_short = has_row_filter(table) && changes.included_before.is_none();
    if deleted > expected || (deleted < expected && !may_fall_short) {
        return Ok(Outcome::of_count(table, deleted, expected as usize));
    }

    // The new rows of a mapped table come from a relation that applies the mapping.
    if let Some(rows) = &changes.mapped {
        connection.session.run(&sql!(
            "INSERT INTO {} FROM {rows}",
            connection.target.table(&table.name)
        ))?;
        return Ok(Outcome::Applied);
    }
    append(connection, table, changes.rows())?;
    if !patches.is_empty() {
        let completed = temporary(PATCHED);
        connection.session.run(&sql!(
            "INSERT INTO {} FROM {completed}",
            connection.target.table(&table.name)
        ))?;
    }
    Ok(Outcome::Applied)
}

/// Returns true if the table's mapping may omit rows of the source.
pub fn has_row_filter(table: &MirrorTable) -> bool {
    table
        .projection
        .as_ref()
        .is_some_and(|projection| projection.condition.is_some())
}

/// Inserts rows without applying a mapping.
pub(crate) fn append<'r>(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
    rows: impl Iterator<Item = &'r Row>,
) -> Result<()> {
    let types = table.types();
    let rows: Vec<&Row> = rows.collect();
    if rows.is_empty() {
        return Ok(());
    }

    let bytes = || {
        rows.iter()
            .copied()
            .flatten()
            .map(Value::bytes)
            .sum::<usize>()
    };
    // A few rows of a native table are inserted by a statement with a cached plan, which reads them
    // from memory while `_handle` lives. All others go through DuckDB's appender.
    if !target.is_lake() && rows.len() * types.len() <= FEW_VALUES && bytes() <= FEW_BYTES {
        let (_handle, from) =
            register_rows(session, table.clone(), rows.into_iter().cloned().collect())?;
        session.run_recurring(&sql!(
            "INSERT INTO {} FROM {from}",
            target.table(&table.name)
        ))?;
        return Ok(());
    }

    let mut writer = TableWriter::open(session, &target.catalog, &target.schema, &table.name)?;
    for row in rows {
        let cells = fitted(table, row.iter().map(Some), &types)?;
        writer.push(cells.iter().map(Fitted::cell))?;
    }
    writer.finish()
}

/// Deletes the rows of the keys, and returns their number. `search` applies to an integer key.
pub(crate) fn delete_by(
    Connection {
        session,
        target,
        locators,
        ..
    }: &Connection,
    table: &MirrorTable,
    search: Search,
    keys: &[&[Value]],
) -> Result<u64> {
    if !keys.is_empty() && locators.begin_search(table) {
        return locators.delete(session, target, table, keys);
    }

    let delete = sql!("DELETE FROM {} AS t", target.table(&table.name));
    let mut deleted = 0;
    for keys in search.parts(keys) {
        if let Some(count) = search.change(session, (target, table), &delete, keys) {
            deleted += count?;
            continue;
        }

        // No predicate selects exactly these keys, so join a temporary table of them.
        write_keys(session, table, keys)?;
        // IN lists may match too many rows, but let DuckDB skip row groups before the join.
        let condition = match listed(table, keys, "t.") {
            Some(condition) => sql!(" AND {condition}"),
            None => Sql::default(),
        };
        let same = same_key(table, "k");
        let joined = sql!(
            "{delete} USING {} AS k WHERE {same}{condition}",
            temporary(KEYS)
        );
        deleted += target.change(session, &joined)?;
    }
    Ok(deleted)
}

/// Returns the rowids of the rows with these keys in a lake's table, which has no column `rowid`.
/// The source's table must have had all of the keys.
pub(crate) fn lake_rowids(
    connection: &Connection,
    table: &MirrorTable,
    keys: &[&[Value]],
) -> Result<Vec<i64>> {
    let Connection {
        session,
        target,
        locators,
        ..
    } = connection;
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    if locators.begin_search(table) {
        // A key that is known to exist is usually found without reading any key. A row filter may
        // have left it out of the mirror.
        let existence = if has_row_filter(table) {
            Keys::MayBeAbsent
        } else {
            Keys::Exist
        };
        return locators.lake.find(session, target, table, keys, existence);
    }
    let mut rowids = Vec::with_capacity(keys.len());
    of_keys(session, target, table, keys, |rows| {
        session.for_each_row(&sql!("SELECT t.rowid::VARCHAR FROM {rows}"), &mut |row| {
            rowids.push(maniac_duckdb_host::Row::from(row).get()?);
            Ok(())
        })
    })?;
    Ok(rowids)
}

/// Returns true if the table exists with the expected column names and types.
pub(crate) fn is_intact(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
) -> bool {
    let actual = target.columns(session, &table.name).unwrap_or_default();
    let expected = table
        .output_columns()
        .into_iter()
        .map(|(name, data_type)| (name.as_str(), data_type.parse().ok()));
    actual
        .iter()
        .map(|(name, column_type)| (name.as_str(), *column_type))
        .eq(expected)
}

/// Returns the source names of the tables that are missing or have unexpected columns. Unless
/// a few native tables are all intact, this reads the catalogs of all databases once.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn drifted_tables(
    session: &Session,
    target: &Target,
    tables: &Tables,
) -> Result<HashSet<Name>> {
    /// Beyond this, a query per table may cost more than listing the columns of all mirrors.
    const MAX_DESCRIBED_TABLES: usize = 100;
    let is_described = |table: &Arc<MirrorTable>| {
        let Ok(described) = target.describe(session, &table.name) else {
            return false;
        };
        let actual = described
            .iter()
            .map(|(name, data_type)| (name.as_str(), data_type.as_str()));
        has_columns(table, actual)
    };
    if !target.is_lake() && tables.len() <= MAX_DESCRIBED_TABLES && tables.iter().all(is_described)
    {
        return Ok(HashSet::new());
    }

    let columns = session.query(&sql!(
        "SELECT table_name, column_name, data_type FROM {} ORDER BY table_name, column_index",
        target.listing("columns")
    ))?;
    let mut columns_by_table: HashMap<&str, Vec<(&str, &str)>> = HashMap::new();
    for row in &columns {
        if let [Some(table), Some(column), Some(data_type)] = row.as_slice() {
            columns_by_table
                .entry(table)
                .or_default()
                .push((column, data_type));
        }
    }

    let mut drifted = HashSet::new();
    for table in tables.iter() {
        let is_intact = columns_by_table
            .get(table.name.as_str())
            .is_some_and(|actual| has_columns(table, actual.iter().copied()));
        if !is_intact {
            drifted.insert(table.source.clone());
        }
    }
    Ok(drifted)
}

/// Returns true if these names and types are exactly those of the table's visible columns.
fn has_columns<'c>(table: &MirrorTable, actual: impl Iterator<Item = (&'c str, &'c str)>) -> bool {
    let actual: Vec<_> = actual.collect();
    let visible = table.output_columns();
    let expected = visible
        .iter()
        .map(|(name, data_type)| (name.as_str(), data_type.as_str()));
    expected.eq(actual)
}

/// Counts the rows that have one of the keys.
pub(crate) fn count(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
    keys: &[&[Value]],
) -> Result<u64> {
    of_keys(session, target, table, keys, |rows| session.count(rows))
}

/// Calls `read` with the text after FROM that selects the rows with these keys, under alias `t`.
///
/// # Errors
/// Fails if the keys cannot be written to a temporary table, or if `read` fails.
pub fn of_keys<T>(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    keys: &[&[Value]],
    read: impl FnOnce(&Sql) -> Result<T>,
) -> Result<T> {
    let name = target.table(&table.name);
    if let Some((condition, _filter)) = Search::Statistics.condition(session, (target, table), keys)
    {
        return read(&sql!("{name} AS t WHERE {condition}"));
    }
    write_keys(session, table, keys)?;
    read(&sql!(
        "{name} AS t SEMI JOIN {} AS k ON {}",
        temporary(KEYS),
        same_key(table, "k")
    ))
}

/// Puts keys into the temporary table `KEYS`.
fn write_keys(session: &Session, table: &MirrorTable, keys: &[&[Value]]) -> Result<()> {
    session.run(&sql!(
        "CREATE OR REPLACE TEMP TABLE {} ({})",
        ident(KEYS),
        key_columns(table).iter().joined(", ")
    ))?;
    let types: Vec<ColumnType> = table
        .key_columns()
        .map(|column| column.column_type)
        .collect();
    let mut writer = TableWriter::open(session, "temp", "main", KEYS)?;
    for key in keys {
        let cells = fitted(table, key.iter().map(Some), &types)?;
        writer.push(cells.iter().map(Fitted::cell))?;
    }
    writer.finish()
}

/// Combines patches with the mirror's current rows, and stores the whole rows in `PATCHED`. Returns
/// the number of rows found.
fn complete(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
    patches: &[&[Option<Value>]],
) -> Result<u64> {
    // Write the patches to a temporary table. Its columns are the key (`k0`, ...), each value that
    // some patch sets (`v3`), and flags that say whether a patch sets it (`f3`).
    let patched: Vec<usize> = (0..table.columns.len())
        .filter(|index| !table.key.contains(index))
        .filter(|index| {
            patches
                .iter()
                .any(|values| values.get(*index).is_some_and(Option::is_some))
        })
        .collect();
    // A column needs a presence flag only if some patch omits it.
    let partial = |index: &usize| {
        patches
            .iter()
            .any(|values| values.get(*index).is_none_or(Option::is_none))
    };
    let flagged: Vec<usize> = patched.iter().copied().filter(partial).collect();
    let valued: Vec<usize> = table.key.iter().chain(&patched).copied().collect();
    let mut columns = key_columns(table);
    columns.extend(
        patched
            .iter()
            .map(|index| sql!("v{index} {}", table.columns[*index].column_type)),
    );
    columns.extend(flagged.iter().map(|index| sql!("f{index} BOOLEAN")));
    session.run(&sql!(
        "CREATE OR REPLACE TEMP TABLE {} ({})",
        ident(PATCHES),
        columns.iter().joined(", ")
    ))?;

    let types: Vec<ColumnType> = valued
        .iter()
        .map(|index| table.columns[*index].column_type)
        .collect();
    let mut writer = TableWriter::open(session, "temp", "main", PATCHES)?;
    for values in patches {
        let cells = fitted(
            table,
            valued
                .iter()
                .map(|index| values.get(*index).and_then(Option::as_ref)),
            &types,
        )?;
        let flags = flagged
            .iter()
            .map(|index| Cell::Bool(values.get(*index).is_some_and(Option::is_some)));
        writer.push(cells.iter().map(Fitted::cell).chain(flags))?;
    }
    writer.finish()?;

    // Join them with the table, and take each value from the patch if it has one.
    let selected = table.columns.iter().enumerate().map(|(index, column)| {
        let old = sql!("t.{}", ident(&column.name));
        let value = match (patched.contains(&index), flagged.contains(&index)) {
            (true, true) => sql!("CASE WHEN p.f{index} THEN p.v{index} ELSE {old} END"),
            (true, false) => sql!("p.v{index}"),
            (false, _) => old,
        };
        sql!("{value} AS c{index}")
    });
    let selected = selected.joined(", ");

    let keys: Option<Vec<Vec<Value>>> = patches
        .iter()
        .map(|values| {
            table
                .key
                .iter()
                .map(|index| values.get(*index).cloned().flatten())
                .collect()
        })
        .collect();
    let keys = keys
        .ok_or_else(|| Error::source(format!("a change of table {} has no key", table.source)))?;
    let keys: Vec<&[Value]> = keys.iter().map(Vec::as_slice).collect();
    let name = target.table(&table.name);
    // An IN list in a subquery can use the index, whereas the join cannot. The empty prefix leaves
    // the columns unqualified, because the subquery has no alias.
    let from = match listed(table, &keys, "") {
        Some(condition) => sql!("(FROM {name} WHERE {condition})"),
        None => name,
    };
    session.run(&sql!(
        "CREATE OR REPLACE TEMP TABLE {} AS SELECT {selected} FROM {from} AS t JOIN {} AS p ON {}",
        ident(PATCHED),
        temporary(PATCHES),
        same_key(table, "p")
    ))?;
    session.count(&temporary(PATCHED))
}

/// Returns one IN list per key column, or `None` if the keys are too many or unsuitable. For a
/// composite key, the predicate may match other rows too. `row` is a prefix such as `t.`, or empty.
fn listed(table: &MirrorTable, keys: &[&[Value]], row: &'static str) -> Option<Sql> {
    if keys.len() > LISTED_KEYS {
        return None;
    }
    let columns: Option<Vec<Sql>> = table
        .key
        .iter()
        .enumerate()
        .map(|(at, index)| {
            let column = &table.columns[*index];
            let values = keys
                .iter()
                .map(|key| listed_value(key.get(at)?, column.column_type));
            let values = values.collect::<Option<Vec<Sql>>>()?.iter().joined(",");
            Some(sql!("{row}{} IN ({values})", ident(&column.name)))
        })
        .collect();
    let condition = columns?.iter().joined(" AND ");
    (condition.len() <= LISTED_BYTES).then_some(condition)
}

/// Returns a filter for the keys and its column, if the key is a single BIGINT.
fn key_filter(
    session: &Session,
    table: &MirrorTable,
    keys: &[&[Value]],
) -> Option<(KeyFilter, Sql)> {
    let [index] = table.key.as_slice() else {
        return None;
    };
    let column = &table.columns[*index];
    if column.column_type != ColumnType::BigInt {
        return None;
    }
    Some((KeyFilter::new(session, keys)?, ident(&column.name)))
}

/// Returns a value's literal for an IN list. Returns `None` for NULL, for text with NUL, and for
/// types that DuckDB may parse differently.
fn listed_value(value: &Value, column: ColumnType) -> Option<Sql> {
    match (value, column) {
        (Value::Integer(number), ColumnType::BigInt) => Some(sql!("{number}")),
        (Value::Null, _) => None,
        (value, ColumnType::Varchar | ColumnType::Untyped) => {
            typed_literal(value, column).filter(|literal| !literal.contains('\0'))
        }
        _ => None,
    }
}

/// Returns the join condition between alias `t` and the temporary table `other`. SQLite allows NULL
/// in all keys except rowids.
fn same_key(table: &MirrorTable, other: &'static str) -> Sql {
    let equals = if table.key_is_rowid {
        "="
    } else {
        "IS NOT DISTINCT FROM"
    };
    let columns = table
        .key_columns()
        .map(|column| ident(&column.name))
        .enumerate();
    let conditions = columns.map(|(at, column)| sql!("t.{column} {equals} {other}.k{at}"));
    conditions.joined(" AND ")
}

/// Returns the key's column definitions for a temporary table, named `k0`, `k1`, ...
fn key_columns(table: &MirrorTable) -> Vec<Sql> {
    let types = table.key_columns().map(|column| column.column_type);
    types
        .enumerate()
        .map(|(at, column_type)| sql!("k{at} {column_type}"))
        .collect()
}

fn temporary(name: &str) -> Sql {
    sql!("temp.main.{}", ident(name))
}
