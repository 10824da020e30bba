//! The netted changes of one table as statements: patched rows are completed, touched keys deleted, rows inserted.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::key_filter::KeyFilter;
use super::netting::{Net, NetTable};
use super::{RowsJob, Target};
use crate::error::{Error, Result};
use crate::host::{Loan, Session, TableWriter, columns};
use crate::schema::{Cell, ColumnType, Fitted, MirrorTable, Tables, fit, literal, quote, quote_text};
use crate::source::{Row, Value};

/// Up to here a list of the keys goes into the statement, where an index or the statistics of a table's parts answer it;
/// above, a condition that is tried on each row is faster, unless the table is large and has an index. DuckDB uses an index
/// for lists of up to 2,048 keys.
const LISTED_KEYS: usize = 2_000;
const LISTED_BYTES: usize = 1 << 20;

/// Up to so many values go into a native table by a statement whose plan is kept. DuckDB's appender makes a plan each time, and
/// takes less for each value.
const FEW_VALUES: usize = 4_000;
/// More bytes of texts and blobs are not copied once more for that.
const FEW_BYTES: usize = 1 << 20;

/// Temporary tables of the session, made anew for each use.
const KEYS: &str = "_maniac_keys";
const PATCHES: &str = "_maniac_patches";
const PATCHED: &str = "_maniac_patched";

/// What came of applying a table's changes.
#[derive(Debug, PartialEq)]
pub enum Outcome {
    Applied,
    /// These columns are to be widened. Nothing was written.
    Misfits(Vec<usize>),
    /// The mirror does not have the rows that it should: somebody changed it.
    Diverged,
    /// Two keys of the source are one here. Rows of other keys than the changed ones are as they were.
    Clashed,
}

impl Outcome {
    /// Of a table that has another number of rows for some keys than these are.
    fn of_count(table: &MirrorTable, rows: u64, keys: usize) -> Outcome {
        if rows > keys as u64 && table.keys_may_clash() { Outcome::Clashed } else { Outcome::Diverged }
    }
}

/// How the rows of some keys are found best.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Search {
    /// By lists, however many keys there are: the table has an index.
    Index,
    /// By a list if they are few, for which statistics rule parts of the table out.
    Statistics,
    /// By a look at each row's key: the table is small.
    Scan,
    /// The same by a statement whose plan is kept: the table is native, and to read all of it costs less than a plan.
    Recurring,
}

impl Search {
    /// The keys that one statement looks for.
    pub fn parts<K>(self, keys: &[K]) -> impl Iterator<Item = &[K]> {
        keys.chunks(if self == Search::Index { LISTED_KEYS } else { keys.len().max(1) })
    }

    /// Runs a DELETE or UPDATE of a table `t`, which lacks its WHERE, for the rows of the keys, and returns how many these were.
    /// `None` if only a join can find them.
    pub fn change(
        self,
        session: &Session,
        (target, table): (&Target, &MirrorTable),
        statement: &str,
        keys: &[&[Value]],
    ) -> Option<Result<u64>> {
        if self == Search::Recurring
            && let Some((filter, column)) = key_filter(session, table, keys)
        {
            let condition = filter.recurring(&format!("t.{column}"));
            return Some(session.run_recurring(&format!("{statement} WHERE {condition}")));
        }
        let (condition, _filter) = self.condition(session, (target, table), keys)?;
        Some(target.change(session, &format!("{statement} WHERE {condition}")))
    }

    /// The condition that a row `t` has one of the keys, and what has to be there while it is tried. `None` if only a join can tell.
    fn condition(
        self,
        session: &Session,
        (target, table): (&Target, &MirrorTable),
        keys: &[&[Value]],
    ) -> Option<(String, Option<KeyFilter>)> {
        let by_list = || Some((listed(table, keys, "t.").filter(|_| table.key.len() == 1)?, None));
        let by_filter = || {
            let (filter, column) = key_filter(session, table, keys)?;
            Some((filter.condition(&format!("t.{column}")), Some(filter)))
        };
        let numbers = keys.iter().filter_map(|key| key.first()?.as_integer());
        let scans = match target.lake {
            true => keys.len() > LISTED_KEYS || KeyFilter::pays_in_lake(numbers),
            false => self == Search::Scan && keys.len() > 1,
        };
        match scans {
            true => by_filter().or_else(by_list),
            false => by_list().or_else(by_filter),
        }
    }
}

/// Applies a table's changes, all of which fit, inside the session's transaction. `insert` runs the statement that inserts the completed rows of a temporary
/// table, whose name comes first and which has the columns `c0`, `c1` and so on.
pub fn apply(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    search: Search,
    changes: &NetTable,
    insert: &mut dyn FnMut(&str, &str) -> Result<()>,
) -> Result<Outcome> {
    let gone = changes.keys(Net::was_there);
    let patches: Vec<&[Option<Value>]> = changes
        .changes
        .iter()
        .filter_map(|(_, net)| match net {
            Net::Patch(values) => Some(values.as_slice()),
            _ => None,
        })
        .collect();
    if !patches.is_empty() && table.projection.is_some() {
        return Ok(Outcome::Diverged);
    }
    let completed = if patches.is_empty() { 0 } else { complete(session, target, table, &patches)? };
    if completed != patches.len() as u64 {
        return Ok(Outcome::of_count(table, completed, patches.len()));
    }
    let found = delete_by(session, target, table, search, &gone)?;
    // A mapping may leave rows out.
    let all_there = table.projection.as_ref().is_none_or(|projection| projection.condition.is_none());
    if found > gone.len() as u64 || all_there && found < gone.len() as u64 {
        return Ok(Outcome::of_count(table, found, gone.len()));
    }
    if let Some(rows) = &changes.mapped {
        insert(rows, &format!("INSERT INTO {} FROM {rows}", target.table(&table.name)))?;
        return Ok(Outcome::Applied);
    }
    append(session, target, table, changes.rows())?;
    if !patches.is_empty() {
        let completed = temporary(PATCHED);
        insert(&completed, &format!("INSERT INTO {} FROM {completed}", target.table(&table.name)))?;
    }
    Ok(Outcome::Applied)
}

/// Adds rows that no mapping has taken.
pub fn append<'r>(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    rows: impl Iterator<Item = &'r Row>,
) -> Result<()> {
    let types = table.types();
    let rows: Vec<&Row> = rows.collect();
    if rows.is_empty() {
        return Ok(());
    }
    let bytes = || rows.iter().copied().flatten().map(Value::bytes).sum::<usize>();
    if !target.lake && rows.len() * types.len() <= FEW_VALUES && bytes() <= FEW_BYTES {
        let (_lent, from) = lend(session, table.clone(), rows.into_iter().cloned().collect())?;
        return session.run_recurring(&format!("INSERT INTO {} FROM {from}", target.table(&table.name))).map(drop);
    }
    let mut writer = TableWriter::open(session, &target.catalog, &target.schema, &table.name)?;
    for row in rows {
        writer.push(fitted(table, row.iter().map(Some), &types)?.iter().map(Fitted::cell))?;
    }
    writer.finish()
}

/// Deletes the rows of the keys and returns how many there were.
pub fn delete(session: &Session, target: &Target, table: &MirrorTable, keys: &[&[Value]]) -> Result<u64> {
    delete_by(session, target, table, Search::Statistics, keys)
}

/// The same by another search.
pub fn delete_by(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    search: Search,
    keys: &[&[Value]],
) -> Result<u64> {
    let name = target.table(&table.name);
    let delete = |keys| {
        if let Some(deleted) = search.change(session, (target, table), &format!("DELETE FROM {name} AS t"), keys) {
            return deleted;
        }
        write_keys(session, table, keys)?;
        let condition = listed(table, keys, "t.").map_or(String::new(), |condition| format!(" AND {condition}"));
        let same = same_key(table, "k");
        target
            .change(session, &format!("DELETE FROM {name} AS t USING {} AS k WHERE {same}{condition}", temporary(KEYS)))
    };
    search.parts(keys).map(delete).sum()
}

/// Whether the mirror's table is there, with the columns that the mirror gave it.
pub fn is_intact(session: &Session, target: &Target, table: &MirrorTable) -> bool {
    let found = columns(session, &target.catalog, &target.schema, &table.name).unwrap_or_default();
    let expected = table.shown().into_iter().map(|(name, data_type)| (name, data_type.parse().ok()));
    found.iter().map(|(name, column_type)| (name.as_str(), *column_type)).eq(expected)
}

/// The source's names of the tables that are not intact. Looks into all databases, which for many tables costs less than
/// asking for each.
pub fn damaged(session: &Session, target: &Target, tables: &Tables) -> Result<HashSet<String>> {
    let columns = session.query(&format!(
        "SELECT table_name, column_name, data_type FROM duckdb_columns() WHERE lower(database_name) = lower({}) \
         AND lower(schema_name) = lower({}) ORDER BY table_name, column_index",
        quote_text(&target.catalog),
        quote_text(&target.schema)
    ))?;
    let mut found: HashMap<&str, Vec<(&str, &str)>> = HashMap::new();
    for row in &columns {
        if let [Some(table), Some(column), Some(data_type)] = row.as_slice() {
            found.entry(table).or_default().push((column, data_type));
        }
    }
    let intact = |table: &&Arc<MirrorTable>| {
        let shown = table.shown();
        let expected = shown.iter().map(|(name, data_type)| (*name, data_type.as_str()));
        found.get(table.name.as_str()).is_some_and(|columns| expected.eq(columns.iter().copied()))
    };
    Ok(tables.iter().filter(|table| !intact(table)).map(|table| table.source.clone()).collect())
}

/// How many rows of the keys the mirror's table has.
pub fn count(session: &Session, target: &Target, table: &MirrorTable, keys: &[&[Value]]) -> Result<u64> {
    of_keys(session, target, table, keys, |rows| {
        let count = session.value(&format!("SELECT count(*)::VARCHAR FROM {rows}"))?;
        Ok(count.and_then(|count| count.parse().ok()).unwrap_or(0))
    })
}

/// Shows `read` what to select the mirror's rows of the keys from, as `t`.
pub fn of_keys<T>(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    keys: &[&[Value]],
    read: impl FnOnce(&str) -> Result<T>,
) -> Result<T> {
    let name = target.table(&table.name);
    if let Some((condition, _filter)) = Search::Statistics.condition(session, (target, table), keys) {
        return read(&format!("{name} AS t WHERE {condition}"));
    }
    write_keys(session, table, keys)?;
    read(&format!("{name} AS t SEMI JOIN {} AS k ON {}", temporary(KEYS), same_key(table, "k")))
}

/// What to select rows from, as long as the loan is there. Fails for a value that does not fit.
pub fn lend(session: &Session, table: MirrorTable, rows: Vec<Row>) -> Result<(Loan, String)> {
    let types = table.types();
    rows.iter().try_for_each(|row| fitted(&table, row.iter().map(Some), &types).map(drop))?;
    Ok(Arc::new(RowsJob { table, rows }).lend(session))
}

/// Puts keys into the temporary table `KEYS`.
fn write_keys(session: &Session, table: &MirrorTable, keys: &[&[Value]]) -> Result<()> {
    session.run(&format!("CREATE OR REPLACE TEMP TABLE {} ({})", quote(KEYS), key_columns(table).join(", ")))?;
    let types: Vec<ColumnType> = table.key_columns().map(|column| column.column_type).collect();
    let mut writer = TableWriter::open(session, "temp", "main", KEYS)?;
    for key in keys {
        let cells = fitted(table, key.iter().map(Some), &types)?;
        writer.push(cells.iter().map(Fitted::cell))?;
    }
    writer.finish()
}

/// Puts the whole new rows of partly changed ones into the table `PATCHED`: what changed from the changes, the rest from
/// the mirror. Returns how many of the rows the mirror has.
fn complete(session: &Session, target: &Target, table: &MirrorTable, patches: &[&[Option<Value>]]) -> Result<u64> {
    let patched: Vec<usize> = (0..table.columns.len())
        .filter(|place| !table.key.contains(place))
        .filter(|place| patches.iter().any(|values| values.get(*place).is_some_and(Option::is_some)))
        .collect();
    // A column that is given in all rows needs no flag that tells whether it is.
    let partial = |place: &usize| patches.iter().any(|values| values.get(*place).is_none_or(Option::is_none));
    let flagged: Vec<usize> = patched.iter().copied().filter(partial).collect();
    let valued: Vec<usize> = table.key.iter().chain(&patched).copied().collect();
    let mut columns = key_columns(table);
    columns.extend(patched.iter().map(|place| format!("v{place} {}", table.columns[*place].column_type)));
    columns.extend(flagged.iter().map(|place| format!("f{place} BOOLEAN")));
    session.run(&format!("CREATE OR REPLACE TEMP TABLE {} ({})", quote(PATCHES), columns.join(", ")))?;

    let types: Vec<ColumnType> = valued.iter().map(|place| table.columns[*place].column_type).collect();
    let mut writer = TableWriter::open(session, "temp", "main", PATCHES)?;
    for values in patches {
        let cells = fitted(table, valued.iter().map(|place| values.get(*place).and_then(Option::as_ref)), &types)?;
        let flags = flagged.iter().map(|place| Cell::Bool(values.get(*place).is_some_and(Option::is_some)));
        writer.push(cells.iter().map(Fitted::cell).chain(flags))?;
    }
    writer.finish()?;

    let selected = table.columns.iter().enumerate().map(|(place, column)| {
        let old = format!("t.{}", quote(&column.name));
        let value = match (patched.contains(&place), flagged.contains(&place)) {
            (true, true) => format!("CASE WHEN p.f{place} THEN p.v{place} ELSE {old} END"),
            (true, false) => format!("p.v{place}"),
            (false, _) => old,
        };
        format!("{value} AS c{place}")
    });
    let selected = selected.collect::<Vec<_>>().join(", ");
    let keys: Option<Vec<Vec<Value>>> = patches
        .iter()
        .map(|values| table.key.iter().map(|place| values.get(*place).cloned().flatten()).collect())
        .collect();
    let keys =
        keys.ok_or_else(|| Error::source(format!("a change of table {} comes without its key", table.source)))?;
    let keys: Vec<&[Value]> = keys.iter().map(Vec::as_slice).collect();
    let name = target.table(&table.name);
    // The list, in a subquery of its own, keeps the index scan that a join would not use.
    let from = match listed(table, &keys, "") {
        Some(condition) => format!("(FROM {name} WHERE {condition})"),
        None => name,
    };
    session.run(&format!(
        "CREATE OR REPLACE TEMP TABLE {} AS SELECT {selected} FROM {from} AS t JOIN {} AS p ON {}",
        quote(PATCHED),
        temporary(PATCHES),
        same_key(table, "p")
    ))?;
    let count = session.value(&format!("SELECT count(*)::VARCHAR FROM {}", temporary(PATCHED)))?;
    Ok(count.and_then(|count| count.parse().ok()).unwrap_or(0))
}

/// The values in the forms that columns of the types store; fails for one that does not fit.
pub fn fitted<'a>(
    table: &MirrorTable,
    values: impl Iterator<Item = Option<&'a Value>>,
    types: &[ColumnType],
) -> Result<Vec<Fitted<'a>>> {
    values
        .zip(types)
        .map(|(value, column)| match value {
            None => Ok(Fitted::Cell(Cell::Null)),
            Some(value) => fit(value, *column).ok_or_else(|| {
                Error::source(format!("table {}: {} is no {column}", table.source, crate::schema::show(value)))
            }),
        })
        .collect()
}

/// A condition in the statement's own text that all rows of the keys meet, if that is the better way: each column of the
/// key is one of the values that the keys have there. With one column no other row meets it. `row` names the table, or
/// is empty.
fn listed(table: &MirrorTable, keys: &[&[Value]], row: &str) -> Option<String> {
    if keys.len() > LISTED_KEYS {
        return None;
    }
    let columns: Option<Vec<String>> = table
        .key
        .iter()
        .enumerate()
        .map(|(at, place)| {
            let column = &table.columns[*place];
            let values = keys.iter().map(|key| listed_value(key.get(at)?, column.column_type));
            let values = values.collect::<Option<Vec<String>>>()?.join(",");
            Some(format!("{row}{} IN ({values})", quote(&column.name)))
        })
        .collect();
    let condition = columns?.join(" AND ");
    (condition.len() <= LISTED_BYTES).then_some(condition)
}

/// The keys as a condition that reads the column of every row, if they are integers in one column, which is given too.
fn key_filter(session: &Session, table: &MirrorTable, keys: &[&[Value]]) -> Option<(KeyFilter, String)> {
    let [place] = table.key.as_slice() else { return None };
    let column = &table.columns[*place];
    (column.column_type == ColumnType::BigInt).then(|| Some((KeyFilter::new(session, keys)?, quote(&column.name))))?
}

/// The value in a list; `None` for one that a list does not find, that a statement does not hold, or of a type that DuckDB
/// may read differently from text.
fn listed_value(value: &Value, column: ColumnType) -> Option<String> {
    match (value, column) {
        (Value::Integer(number), ColumnType::BigInt) => Some(number.to_string()),
        (Value::Null, _) => None,
        (value, ColumnType::Varchar) => literal(value, column).filter(|literal| !literal.contains('\0')),
        _ => None,
    }
}

/// The condition that a row `t` of the mirror has the key of a row of a temporary table. Keys may hold NULL in SQLite,
/// unless they are rowids.
fn same_key(table: &MirrorTable, other: &str) -> String {
    let equals = if table.key_is_rowid { "=" } else { "IS NOT DISTINCT FROM" };
    let columns = table.key_columns().map(|column| quote(&column.name)).enumerate();
    let conditions = columns.map(|(at, column)| format!("t.{column} {equals} {other}.k{at}"));
    conditions.collect::<Vec<_>>().join(" AND ")
}

/// The key's columns in a temporary table. They are called by their places in the key, which other columns don't change.
fn key_columns(table: &MirrorTable) -> Vec<String> {
    let types = table.key_columns().map(|column| column.column_type);
    types.enumerate().map(|(at, column_type)| format!("k{at} {column_type}")).collect()
}

fn temporary(name: &str) -> String {
    format!("temp.main.{}", quote(name))
}
