//! A table that changes are applied to, and the statements that do it.

use std::collections::HashMap;

use maniac_base::Value;
use maniac_changeset::{Record, TableHeader, Target, push_value};
use maniac_history::JsonObject;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, Statement};

use crate::errors::{VfsError, VfsResult};

/// Statements by their text, prepared once.
pub struct Statements<'c> {
    pub db: &'c Connection,
    known: HashMap<String, Statement<'c>>,
}

impl<'c> Statements<'c> {
    pub fn new(db: &'c Connection) -> Statements<'c> {
        Statements { db, known: HashMap::new() }
    }

    fn bound<'s, 'v>(
        &'s mut self,
        sql: &str,
        values: impl IntoIterator<Item = Value<'v>>,
    ) -> rusqlite::Result<&'s mut Statement<'c>> {
        if !self.known.contains_key(sql) {
            self.known.insert(sql.to_owned(), self.db.prepare(sql)?);
        }
        let statement = self.known.get_mut(sql).expect("inserted above");
        for (n, value) in values.into_iter().enumerate() {
            statement.raw_bind_parameter(n + 1, sql_value(&value))?;
        }
        Ok(statement)
    }

    /// Runs a statement and says how many rows it changed.
    pub fn run<'v>(&mut self, sql: &str, values: impl IntoIterator<Item = Value<'v>>) -> rusqlite::Result<usize> {
        self.bound(sql, values)?.raw_execute()
    }

    /// The first row of a query, as a changeset's record.
    fn record<'v>(
        &mut self,
        sql: &str,
        values: impl IntoIterator<Item = Value<'v>>,
    ) -> rusqlite::Result<Option<Vec<u8>>> {
        let statement = self.bound(sql, values)?;
        let columns = statement.column_count();
        let mut rows = statement.raw_query();
        let Some(row) = rows.next()? else { return Ok(None) };
        let mut record = Vec::new();
        for n in 0..columns {
            push_value(&mut record, &base_value(row.get_ref(n)?));
        }
        Ok(Some(record))
    }
}

pub fn sql_value<'v>(value: &'v Value<'_>) -> ToSqlOutput<'v> {
    ToSqlOutput::Borrowed(match value {
        Value::Null => ValueRef::Null,
        Value::Integer(value) => ValueRef::Integer(*value),
        Value::Real(value) => ValueRef::Real(*value),
        Value::Text(bytes) => ValueRef::Text(bytes),
        Value::Blob(bytes) => ValueRef::Blob(bytes),
    })
}

pub fn base_value(value: ValueRef<'_>) -> Value<'_> {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(value) => Value::Integer(value),
        ValueRef::Real(value) => Value::Real(value),
        ValueRef::Text(bytes) => Value::Text(bytes.into()),
        ValueRef::Blob(bytes) => Value::Blob(bytes.into()),
    }
}

pub fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The values of a record that are defined.
pub fn defined<'c>(record: Record<'c>) -> impl Iterator<Item = (usize, Value<'c>)> {
    record.values().enumerate().filter_map(|(n, value)| Some((n, value?)))
}

fn is_virtual(db: &Connection, schema: &str, table: &str) -> VfsResult<bool> {
    let sought =
        "SELECT count(*) FROM {}.sqlite_master WHERE type = 'table' AND name = ?1 COLLATE NOCASE AND rootpage = 0";
    let found = db.query_row(&sought.replace("{}", &quote(schema)), [table], |row| row.get::<_, u32>(0));
    found.map(|count| count > 0).map_err(VfsError::sql)
}

/// The collations of a primary key by its columns' names. They need not be those of the columns.
fn key_collations(db: &Connection, schema: &str, table: &str) -> rusqlite::Result<HashMap<String, String>> {
    let mut parts = db.prepare(
        "SELECT x.name, x.coll FROM main.pragma_index_list(?1, ?2) i, main.pragma_index_xinfo(i.name, ?2) x \
         WHERE i.origin = 'pk' AND x.key",
    )?;
    parts.query_map((table, schema), |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
}

/// `OR ABORT` is said, since a table may have an `ON CONFLICT` clause that would hide a conflict or end the transaction.
fn resolution(or_replace: bool) -> &'static str {
    if or_replace { "OR REPLACE" } else { "OR ABORT" }
}

/// A row that was taken out of its table: the changeset's columns and the rest, as records.
#[derive(Clone)]
pub struct TakenRow {
    pub known: Vec<u8>,
    rest: Vec<u8>,
}

pub struct TargetTable {
    pub name: String,
    /// With its schema, quoted.
    quoted: String,
    /// The changeset's columns as SQL, and as they are called in JSON.
    columns: Vec<String>,
    names: Vec<String>,
    /// The columns of the key, each with the clause that compares it as the key does.
    key: Vec<(usize, String)>,
    /// What a row has beyond the changeset's columns, as SQL: further columns, and its rowid.
    rest: Vec<String>,
    /// For rows whose declared key holds NULL: the columns of that key.
    pub null_key: Option<Vec<usize>>,
}

impl TargetTable {
    pub fn find(db: &Connection, schema: &str, header: &TableHeader<'_>) -> VfsResult<TargetTable> {
        let target = Target::of(header);
        let refuse =
            |why: &str| Err(VfsError::new(rusqlite::ffi::SQLITE_SCHEMA, format!("table {}: {why}", target.table)));
        if target.table.to_ascii_lowercase().starts_with("sqlite_") {
            return refuse("its rows are SQLite's own, and are not applied");
        }
        let mut found = db
            .prepare("SELECT name, pk FROM main.pragma_table_xinfo(?1, ?2) WHERE hidden = 0 ORDER BY cid")
            .map_err(VfsError::sql)?;
        let rows = found.query_map((target.table, schema), |row| Ok((row.get::<_, String>(0)?, row.get::<_, u8>(1)?)));
        let mut columns: Vec<(String, u8)> = rows.and_then(Iterator::collect).map_err(VfsError::sql)?;
        if columns.is_empty() {
            return refuse("there is no such table here");
        }
        let free = |name: &&str| !columns.iter().any(|(column, _)| column.eq_ignore_ascii_case(name));
        let rowid = ["_rowid_", "rowid", "oid"].into_iter().find(free).map(str::to_owned);
        let quoted = format!("{}.{}", quote(schema), quote(target.table));
        let has_rowid = |name: &String| db.prepare(&format!("SELECT {name} FROM {quoted}")).is_ok();
        let rowid = rowid.filter(has_rowid);
        let declared: Vec<usize> = (0..columns.len()).filter(|&n| columns[n].1 != 0).collect();
        let null_key = target.null_key.then(|| declared.iter().map(|n| n + 1).collect());
        if declared.is_empty() && header.columns() == columns.len() && is_virtual(db, schema, target.table)? {
            // The first column of an R-Tree is its key, though it doesn't say so.
            columns[0].1 = 1;
        } else if declared.is_empty() || target.null_key {
            let Some(rowid) = &rowid else { return refuse("its rowid has no name that SQL could use") };
            columns.iter_mut().for_each(|(_, position)| *position = 0);
            columns.insert(0, (rowid.clone(), 1));
        }
        // Columns that this table has beyond those of the changes take their defaults.
        let same_key = header.columns() <= columns.len()
            && columns.iter().enumerate().all(|(n, (_, position))| header.key.get(n).unwrap_or(&0) == position);
        if !same_key {
            return refuse("its columns or its key are not those of the changes");
        }
        let rowid = rowid.filter(|rowid| columns[0].0 != *rowid);
        let further = columns.split_off(header.columns());
        let collations = key_collations(db, schema, target.table).map_err(VfsError::sql)?;
        let collate = |name: &String| collations.get(name).map(|collation| format!(" COLLATE {}", quote(collation)));
        let key = columns.iter().enumerate().filter(|(_, (_, position))| *position != 0);
        Ok(TargetTable {
            name: target.table.to_owned(),
            quoted,
            key: key.map(|(n, (name, _))| (n, collate(name).unwrap_or_default())).collect(),
            columns: columns.iter().map(|(name, _)| quote(name)).collect(),
            names: columns.into_iter().map(|(name, _)| name).collect(),
            rest: further.iter().map(|(name, _)| quote(name)).chain(rowid).collect(),
            null_key,
        })
    }

    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// ` WHERE` the row has the key; its values are parameters from `first` on.
    fn by_key(&self, first: usize) -> String {
        let parts = self.key.iter().zip(first..);
        let parts = parts.map(|((column, collate), n)| format!("{} = ?{n}{collate}", self.columns[*column]));
        format!(" WHERE {}", parts.collect::<Vec<_>>().join(" AND "))
    }

    fn key_values<'c>(&self, record: Record<'c>) -> impl Iterator<Item = Value<'c>> {
        defined(record).filter(|(n, _)| self.key.iter().any(|(column, _)| column == n)).map(|(_, value)| value)
    }

    /// The row with this record's key, as it is.
    pub fn current(&self, statements: &mut Statements<'_>, keyed: Record<'_>) -> rusqlite::Result<Option<Vec<u8>>> {
        let sql = format!("SELECT {} FROM {}{}", self.columns.join(", "), self.quoted, self.by_key(1));
        statements.record(&sql, self.key_values(keyed))
    }

    /// Returns true if the row has a record's values, compared by `IS` as the session extension does.
    pub fn holds(&self, statements: &mut Statements<'_>, old: Record<'_>) -> rusqlite::Result<bool> {
        let others = || defined(old).filter(|(n, _)| self.key.iter().all(|(column, _)| column != n));
        let tests: String = others().map(|(n, _)| format!(" AND {} IS ?", self.columns[n])).collect();
        let sql = format!("SELECT 1 FROM {}{}{tests}", self.quoted, self.by_key(1));
        Ok(statements.record(&sql, self.key_values(old).chain(others().map(|(_, value)| value)))?.is_some())
    }

    pub fn delete(&self, statements: &mut Statements<'_>, keyed: Record<'_>) -> rusqlite::Result<usize> {
        statements.run(&format!("DELETE FROM {}{}", self.quoted, self.by_key(1)), self.key_values(keyed))
    }

    /// `or_replace` removes the rows whose unique values stand in the way.
    pub fn insert(
        &self,
        statements: &mut Statements<'_>,
        new: Record<'_>,
        or_replace: bool,
    ) -> rusqlite::Result<usize> {
        self.insert_into(statements, &self.columns, new.values(), or_replace)
    }

    /// Inserts a row whose first column, the rowid, is left to SQLite.
    pub fn append(
        &self,
        statements: &mut Statements<'_>,
        new: Record<'_>,
        or_replace: bool,
    ) -> rusqlite::Result<usize> {
        self.insert_into(statements, &self.columns[1..], new.values().skip(1), or_replace)
    }

    fn insert_into<'v>(
        &self,
        statements: &mut Statements<'_>,
        columns: &[String],
        values: impl Iterator<Item = Option<Value<'v>>>,
        or_replace: bool,
    ) -> rusqlite::Result<usize> {
        let (resolution, marks) = (resolution(or_replace), vec!["?"; columns.len()].join(", "));
        let sql = format!("INSERT {resolution} INTO {}({}) VALUES({marks})", self.quoted, columns.join(", "));
        statements.run(&sql, values.map(Option::unwrap_or_default))
    }

    pub fn update(
        &self,
        statements: &mut Statements<'_>,
        old: Record<'_>,
        new: Record<'_>,
        or_replace: bool,
    ) -> rusqlite::Result<usize> {
        let (mut sets, mut values) = (Vec::new(), Vec::new());
        for (n, value) in defined(new) {
            values.push(value);
            sets.push(format!("{} = ?{}", self.columns[n], values.len()));
        }
        let row = self.by_key(values.len() + 1);
        let sql = format!("UPDATE {} {} SET {}{row}", resolution(or_replace), self.quoted, sets.join(", "));
        values.extend(self.key_values(old));
        statements.run(&sql, values)
    }

    /// Takes a row out, if it is there, to be put back by [`TargetTable::put_back`].
    pub fn take_out(&self, statements: &mut Statements<'_>, keyed: Record<'_>) -> rusqlite::Result<Option<TakenRow>> {
        let Some(known) = self.current(statements, keyed)? else { return Ok(None) };
        let mut rest = None;
        if !self.rest.is_empty() {
            let sql = format!("SELECT {} FROM {}{}", self.rest.join(", "), self.quoted, self.by_key(1));
            rest = statements.record(&sql, self.key_values(keyed))?;
        }
        self.delete(statements, keyed)?;
        Ok(Some(TakenRow { known, rest: rest.unwrap_or_default() }))
    }

    pub fn put_back(&self, statements: &mut Statements<'_>, row: &TakenRow) -> rusqlite::Result<usize> {
        let (columns, bytes) = ([&self.columns[..], &self.rest].concat(), [&row.known[..], &row.rest].concat());
        let record = Record::parse(&bytes, columns.len()).expect("a record that was made of these columns");
        self.insert_into(statements, &columns, record.values(), false)
    }

    /// Gives the row at a rowid another one: it has a key of its own, so nothing refers to it by rowid.
    pub fn move_away(&self, statements: &mut Statements<'_>, keyed: Record<'_>) -> rusqlite::Result<usize> {
        let (table, rowid) = (&self.quoted, &self.columns[0]);
        let sql = format!("UPDATE {table} SET {rowid} = (SELECT max({rowid}) + 1 FROM {table}) WHERE {rowid} = ?1");
        statements.run(&sql, self.key_values(keyed))
    }

    pub fn json(&self, record: &[u8]) -> String {
        let mut object = JsonObject::default();
        if let Ok(record) = Record::parse(record, self.columns.len()) {
            defined(record).for_each(|(n, value)| object.add(&self.names[n], &value));
        }
        object.finish()
    }
}
