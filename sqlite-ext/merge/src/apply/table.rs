//! Builds and runs the statements that apply changes to one table.
//!
//! A parameter `keyed` takes the result of [`Change::keyed`](maniac_changeset::Change::keyed).

use std::collections::HashMap;

use maniac_base::Value;
use maniac_changeset::{Change, Record, TableHeader, Target, push_value};
use maniac_history::JsonObject;
use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::{ROWID_NAMES, quote_identifier};
use maniac_sqlite_host::{
    Connection, base_value, is_constraint, is_refusal, placeholders, sql_value,
};
use rusqlite::Statement;

use crate::error::{MergeError, Result};
use crate::planner::PreferredRowid;
use crate::spool::defined;

/// A cache of prepared statements, keyed by their SQL.
pub(crate) struct Statements<'c> {
    pub db: &'c Connection,
    prepared: HashMap<Sql, Statement<'c>>,
}

impl<'c> Statements<'c> {
    pub(crate) fn new(db: &'c Connection) -> Statements<'c> {
        Statements {
            db,
            prepared: HashMap::new(),
        }
    }

    /// Returns a statement with its parameters bound.
    pub(crate) fn bound<'s, 'v>(
        &'s mut self,
        sql: &Sql,
        values: impl IntoIterator<Item = Value<'v>>,
    ) -> rusqlite::Result<&'s mut Statement<'c>> {
        if !self.prepared.contains_key(sql) {
            self.prepared.insert(sql.clone(), self.db.prepare(sql)?);
        }
        let statement = self.prepared.get_mut(sql).expect("inserted above");
        for (n, value) in values.into_iter().enumerate() {
            statement.raw_bind_parameter(n + 1, sql_value(&value))?;
        }
        Ok(statement)
    }

    /// Runs a statement and returns the number of changed rows.
    pub(crate) fn run<'v>(
        &mut self,
        sql: &Sql,
        values: impl IntoIterator<Item = Value<'v>>,
    ) -> rusqlite::Result<usize> {
        self.bound(sql, values)?.raw_execute()
    }

    /// Returns the first row of a query, encoded as a changeset record.
    fn record<'v>(
        &mut self,
        sql: &Sql,
        values: impl IntoIterator<Item = Value<'v>>,
    ) -> rusqlite::Result<Option<Vec<u8>>> {
        let statement = self.bound(sql, values)?;
        let columns = statement.column_count();
        let mut rows = statement.raw_query();
        let Some(row) = rows.next()? else {
            return Ok(None);
        };
        let mut record = Vec::new();
        for n in 0..columns {
            push_value(&mut record, &base_value(row.get_ref(n)?));
        }
        Ok(Some(record))
    }
}

/// Returns true for a virtual table, which has no root page.
fn is_virtual(db: &Connection, schema: &str, table: &str) -> Result<bool> {
    let sql = sql!(
        "SELECT count(*) FROM {}.sqlite_master WHERE type = 'table' AND name = ?1 COLLATE NOCASE AND rootpage = 0",
        quote_identifier(schema)
    );
    let count = db.query_row(&sql, [table], |row| row.get::<_, u32>(0))?;
    Ok(count > 0)
}

/// Returns the primary key's collations by column name. They may differ from those of the columns.
fn key_collations(
    db: &Connection,
    schema: &str,
    table: &str,
) -> rusqlite::Result<HashMap<Name, String>> {
    let mut parts = db.prepare(
        "SELECT x.name, x.coll FROM main.pragma_index_list(?1, ?2) i, main.pragma_index_xinfo(i.name, ?2) x \
         WHERE i.origin = 'pk' AND x.key",
    )?;
    parts
        .query_map((table, schema), |row| {
            Ok((row.get::<_, String>(0)?.into(), row.get(1)?))
        })?
        .collect()
}

/// What a statement does if other rows have the unique values that it writes.
#[derive(Clone, Copy)]
pub(crate) enum OnDuplicate {
    Abort,
    /// It deletes those rows.
    Replace,
}

impl OnDuplicate {
    /// Returns the conflict clause. `OR ABORT` is explicit, because a table's own `ON CONFLICT`
    /// clause could hide a conflict or end the transaction.
    fn clause(self) -> &'static str {
        match self {
            OnDuplicate::Abort => "OR ABORT",
            OnDuplicate::Replace => "OR REPLACE",
        }
    }
}

/// A temporarily removed row, as two records: the changeset's columns, and the remaining ones.
#[derive(Clone)]
pub(crate) struct RemovedRow {
    pub known: Vec<u8>,
    rest: Vec<u8>,
}

/// A column that is neither generated nor hidden.
struct DeclaredColumn {
    name: Name,
    /// The column's position in the primary key, counted from 1, or 0 if it is not part of it.
    key_position: u8,
}

fn declared_columns(
    db: &Connection,
    schema: &str,
    table: &str,
) -> rusqlite::Result<Vec<DeclaredColumn>> {
    let mut statement = db.prepare(
        "SELECT name, pk FROM main.pragma_table_xinfo(?1, ?2) WHERE hidden = 0 ORDER BY cid",
    )?;
    let rows = statement.query_map((table, schema), |row| {
        Ok(DeclaredColumn {
            name: row.get::<_, String>(0)?.into(),
            key_position: row.get(1)?,
        })
    })?;
    rows.collect()
}

/// Returns true if a table has the columns of a changeset, which have these positions in the key.
/// It may have further columns outside its key, which take their defaults.
fn matches_key(columns: &[DeclaredColumn], key_positions: &[u8]) -> bool {
    key_positions.len() <= columns.len()
        && columns
            .iter()
            .enumerate()
            .all(|(n, column)| *key_positions.get(n).unwrap_or(&0) == column.key_position)
}

/// The table that a section of a changeset applies to.
pub(crate) struct TargetTable {
    pub name: Name,
    /// The quoted, schema-qualified name.
    quoted: Sql,
    /// The changeset's columns, quoted for SQL. `names` has them unquoted.
    columns: Vec<Sql>,
    pub names: Vec<String>,
    /// The index and `COLLATE` clause of each key column.
    key: Vec<(usize, Sql)>,
    /// The quoted columns that the changeset lacks, including the rowid.
    rest: Vec<Sql>,
    /// The declared key's columns, if the changes are for rows with NULL in that key.
    pub null_key: Option<Vec<usize>>,
    pub is_virtual: bool,
}

impl TargetTable {
    /// Reads the table's definition, and checks that it matches the changeset's header.
    pub(crate) fn find(
        db: &Connection,
        schema: &str,
        header: &TableHeader<'_>,
    ) -> Result<TargetTable> {
        let target = Target::of(header);
        let refuse = |reason| {
            Err(MergeError::TableMismatch {
                table: target.table.to_owned(),
                reason,
            })
        };
        let name = Name::from(target.table);
        if name.has_prefix("sqlite_") {
            return refuse("changes to SQLite's internal tables cannot be applied");
        }

        let mut columns = declared_columns(db, schema, target.table)?;
        if columns.is_empty() {
            return refuse("there is no such table here");
        }

        // Find a name for the rowid that no column hides.
        let is_free = |name: &&str| columns.iter().all(|column| column.name != *name);
        let rowid = ROWID_NAMES.into_iter().find(is_free).map(Sql::new);
        let quoted = sql!(
            "{}.{}",
            quote_identifier(schema),
            quote_identifier(target.table)
        );
        let has_rowid = |name: &Sql| db.prepare(&sql!("SELECT {name} FROM {quoted}")).is_ok();
        let rowid = rowid.filter(has_rowid);

        // Determine the key. Where the rowid identifies the rows, it becomes the first column, and
        // the declared columns move up by one.
        let declared: Vec<usize> = (0..columns.len())
            .filter(|&n| columns[n].key_position != 0)
            .collect();
        // Rows with NULL in their key are identified by their rowids, in a section of their own.
        let null_key = target
            .null_key
            .then(|| declared.iter().map(|n| n + 1).collect());
        let is_virtual = is_virtual(db, schema, target.table)?;
        if declared.is_empty() && header.columns() == columns.len() && is_virtual {
            // The first column of an R-Tree is its key, although it is not declared as one.
            columns[0].key_position = 1;
        } else if declared.is_empty() || target.null_key {
            let Some(rowid) = &rowid else {
                return refuse("its rowid is inaccessible, because columns hide all of its names");
            };
            for column in &mut columns {
                column.key_position = 0;
            }
            columns.insert(
                0,
                DeclaredColumn {
                    name: rowid.as_str().into(),
                    key_position: 1,
                },
            );
        }

        if !matches_key(&columns, header.key) {
            return refuse("its columns or its key do not match the changeset");
        }

        // A rowid that is not the first column is kept in `rest`, so that a restored row has it
        // again.
        let rowid = rowid.filter(|rowid| columns[0].name != rowid.as_str());
        let further = columns.split_off(header.columns());
        let collations = key_collations(db, schema, target.table)?;
        let collate = |name: &Name| {
            collations
                .get(name)
                .map(|collation| sql!(" COLLATE {}", quote_identifier(collation)))
        };
        let key = columns
            .iter()
            .enumerate()
            .filter(|(_, column)| column.key_position != 0);
        Ok(TargetTable {
            name,
            quoted,
            key: key
                .map(|(n, column)| (n, collate(&column.name).unwrap_or_default()))
                .collect(),
            columns: columns
                .iter()
                .map(|column| quote_identifier(&column.name))
                .collect(),
            names: columns
                .into_iter()
                .map(|column| column.name.into())
                .collect(),
            rest: further
                .iter()
                .map(|column| quote_identifier(&column.name))
                .chain(rowid)
                .collect(),
            null_key,
            is_virtual,
        })
    }

    /// Returns a ` WHERE` clause on the key, with parameters numbered from `first`.
    fn by_key(&self, first: usize) -> Sql {
        let parts = self.key.iter().zip(first..);
        let parts =
            parts.map(|((column, collate), n)| sql!("{} = ?{n}{collate}", self.columns[*column]));
        sql!(" WHERE {}", parts.joined(" AND "))
    }

    /// Returns a record's values of the key columns, as the parameters of [`TargetTable::by_key`].
    fn key_values<'c>(&self, record: Record<'c>) -> impl Iterator<Item = Value<'c>> {
        defined(record)
            .filter(|(n, _)| self.key.iter().any(|(column, _)| column == n))
            .map(|(_, value)| value)
    }

    /// Returns the current row with this record's key.
    pub(crate) fn current(
        &self,
        statements: &mut Statements<'_>,
        keyed: Record<'_>,
    ) -> rusqlite::Result<Option<Vec<u8>>> {
        let sql = sql!(
            "SELECT {} FROM {}{}",
            self.columns.iter().joined(", "),
            self.quoted,
            self.by_key(1)
        );
        statements.record(&sql, self.key_values(keyed))
    }

    /// Returns true if the row has a record's values, compared by `IS` as the session extension
    /// does.
    pub(crate) fn holds(
        &self,
        statements: &mut Statements<'_>,
        old: Record<'_>,
    ) -> rusqlite::Result<bool> {
        let others =
            || defined(old).filter(|(n, _)| self.key.iter().all(|(column, _)| column != n));
        let tests: Sql = others()
            .map(|(n, _)| sql!(" AND {} IS ?", self.columns[n]))
            .collect();
        let sql = sql!("SELECT 1 FROM {}{}{tests}", self.quoted, self.by_key(1));
        let values = self.key_values(old).chain(others().map(|(_, value)| value));
        Ok(statements.record(&sql, values)?.is_some())
    }

    /// Returns an UPDATE of the row that has exactly the old values, if one statement can check
    /// that. Its parameters are the defined values of `new` and then of `old`.
    fn checked_update(&self, old: Record<'_>, new: Record<'_>) -> Option<Sql> {
        let sets = Vec::from_iter(defined(new).map(|(n, _)| sql!("{} = ?", self.columns[n])));
        let tests = Vec::from_iter(defined(old).map(|(n, _)| {
            match self.key.iter().find(|(column, _)| *column == n) {
                Some((_, collate)) => sql!("{} = ?{collate}", self.columns[n]),
                None => sql!("+{} IS ? COLLATE BINARY", self.columns[n]),
            }
        }));
        // The statement needs the whole key and something to set. Virtual tables and rows with a
        // NULL key take the general path.
        let is_possible = !self.is_virtual
            && self.null_key.is_none()
            && !sets.is_empty()
            && self.key_values(old).count() == self.key.len();
        if !is_possible {
            return None;
        }
        Some(sql!(
            "UPDATE OR ABORT {} SET {} WHERE {}",
            self.quoted,
            sets.iter().joined(", "),
            tests.iter().joined(" AND ")
        ))
    }

    pub(crate) fn delete(
        &self,
        statements: &mut Statements<'_>,
        keyed: Record<'_>,
    ) -> rusqlite::Result<usize> {
        statements.run(
            &sql!("DELETE FROM {}{}", self.quoted, self.by_key(1)),
            self.key_values(keyed),
        )
    }

    /// Inserts a row. It gets the rowid `rowid` if that is free.
    pub(crate) fn insert(
        &self,
        statements: &mut Statements<'_>,
        new: Record<'_>,
        rowid: Option<PreferredRowid>,
        on_duplicate: OnDuplicate,
    ) -> rusqlite::Result<usize> {
        let Some(rowid) = rowid else {
            return self.insert_into(statements, &self.columns, new.values(), on_duplicate);
        };
        let table = &self.quoted;
        let columns = self.columns.iter().joined(", ");
        let marks = Sql::from_iter(std::iter::repeat_n(", ?", self.columns.len()));
        let resolution = on_duplicate.clause();
        let value = rowid.expression(table, "?1");
        let sql = sql!(
            "INSERT {resolution} INTO {table}({}, {columns}) VALUES({value}{marks})",
            rowid.column
        );
        statements.run(
            &sql,
            [Value::Integer(rowid.value)]
                .into_iter()
                .chain(new.values().map(Option::unwrap_or_default)),
        )
    }

    /// Inserts a row and lets SQLite choose its first column, the rowid.
    pub(crate) fn append(
        &self,
        statements: &mut Statements<'_>,
        new: Record<'_>,
        on_duplicate: OnDuplicate,
    ) -> rusqlite::Result<usize> {
        self.insert_into(
            statements,
            &self.columns[1..],
            new.values().skip(1),
            on_duplicate,
        )
    }

    fn insert_into<'v>(
        &self,
        statements: &mut Statements<'_>,
        columns: &[Sql],
        values: impl Iterator<Item = Option<Value<'v>>>,
        on_duplicate: OnDuplicate,
    ) -> rusqlite::Result<usize> {
        let resolution = on_duplicate.clause();
        let marks = placeholders(columns.len());
        let sql = sql!(
            "INSERT {resolution} INTO {}({}) VALUES({marks})",
            self.quoted,
            columns.iter().joined(", ")
        );
        statements.run(&sql, values.map(Option::unwrap_or_default))
    }

    /// Sets the fields that `new` defines in the row with the key of `old`, without comparing its
    /// values.
    pub(crate) fn update(
        &self,
        statements: &mut Statements<'_>,
        old: Record<'_>,
        new: Record<'_>,
        on_duplicate: OnDuplicate,
    ) -> rusqlite::Result<usize> {
        let mut sets = Vec::new();
        let mut values = Vec::new();
        for (n, value) in defined(new) {
            values.push(value);
            sets.push(sql!("{} = ?{}", self.columns[n], values.len()));
        }
        let row = self.by_key(values.len() + 1);
        let sql = sql!(
            "UPDATE {} {} SET {}{row}",
            on_duplicate.clause(),
            self.quoted,
            sets.iter().joined(", ")
        );
        values.extend(self.key_values(old));
        statements.run(&sql, values)
    }

    /// Removes and returns a row, if it exists, so that [`TargetTable::restore`] can restore it.
    pub(crate) fn remove(
        &self,
        statements: &mut Statements<'_>,
        keyed: Record<'_>,
    ) -> rusqlite::Result<Option<RemovedRow>> {
        let Some(known) = self.current(statements, keyed)? else {
            return Ok(None);
        };
        let mut rest = None;
        if !self.rest.is_empty() {
            let sql = sql!(
                "SELECT {} FROM {}{}",
                self.rest.iter().joined(", "),
                self.quoted,
                self.by_key(1)
            );
            rest = statements.record(&sql, self.key_values(keyed))?;
        }
        self.delete(statements, keyed)?;
        Ok(Some(RemovedRow {
            known,
            rest: rest.unwrap_or_default(),
        }))
    }

    /// Inserts a removed row again, with its rowid and all its columns.
    pub(crate) fn restore(
        &self,
        statements: &mut Statements<'_>,
        row: &RemovedRow,
    ) -> rusqlite::Result<usize> {
        let columns = [&self.columns[..], &self.rest].concat();
        let bytes = [&row.known[..], &row.rest].concat();
        let record =
            Record::parse(&bytes, columns.len()).expect("a record that was made of these columns");
        self.insert_into(statements, &columns, record.values(), OnDuplicate::Abort)
    }

    /// Moves a row to an unused rowid. This is safe because the row is identified by its declared
    /// key.
    pub(crate) fn reassign_rowid(
        &self,
        statements: &mut Statements<'_>,
        keyed: Record<'_>,
    ) -> rusqlite::Result<usize> {
        let table = &self.quoted;
        let rowid = &self.columns[0];
        let sql = sql!(
            "UPDATE {table} SET {rowid} = (SELECT max({rowid}) + 1 FROM {table}) WHERE {rowid} = ?1"
        );
        statements.run(&sql, self.key_values(keyed))
    }

    /// Returns a record as a JSON object, which is empty if the record cannot be parsed.
    pub(crate) fn json(&self, record: &[u8]) -> String {
        let mut object = JsonObject::default();
        if let Ok(record) = Record::parse(record, self.columns.len()) {
            for (n, value) in defined(record) {
                object.add(&self.names[n], &value);
            }
        }
        object.finish()
    }
}

/// Applies the updates of one table that have no conflict, each with a single statement.
#[derive(Default)]
pub(crate) struct CheckedUpdates<'c> {
    /// The statements, by which fields of both records are defined.
    /// `None` means that no single statement can apply such an update.
    statements: HashMap<Vec<u8>, Option<Statement<'c>>>,
    /// The key of the current change in `statements`. It is a field only to reuse its memory.
    mask: Vec<u8>,
}

impl<'c> CheckedUpdates<'c> {
    /// Tries to apply a change. Returns false if nothing was written, and the change needs a closer
    /// look.
    pub(crate) fn run(
        &mut self,
        db: &'c Connection,
        table: &TargetTable,
        change: &Change<'_>,
    ) -> rusqlite::Result<bool> {
        // Only an update has both records.
        let (Some(old), Some(new)) = (change.old, change.new) else {
            return Ok(false);
        };
        // Updates with the same defined fields share a statement, which is cached under this mask.
        self.mask.clear();
        self.mask.extend(
            new.fields()
                .chain(old.fields())
                .map(|field| u8::from(field.is_defined())),
        );
        if !self.statements.contains_key(&self.mask) {
            let statement = match table.checked_update(old, new).map(|sql| db.prepare(&sql)) {
                Some(Ok(statement)) => Some(statement),
                // With very many columns, the statement exceeds SQLite's limits. The caller then
                // compares the row itself.
                Some(Err(error)) if is_refusal(&error) => None,
                Some(Err(error)) => return Err(error),
                None => None,
            };
            self.statements.insert(self.mask.clone(), statement);
        }
        let Some(Some(statement)) = self.statements.get_mut(&self.mask) else {
            return Ok(false);
        };
        for (n, value) in new.values().chain(old.values()).flatten().enumerate() {
            statement.raw_bind_parameter(n + 1, sql_value(&value))?;
        }
        match statement.raw_execute() {
            // The caller defers such a change, and retries it later.
            Err(error) if is_constraint(&error) => Ok(false),
            rows => Ok(rows? > 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{DeclaredColumn, matches_key};

    #[test]
    fn a_table_may_only_add_columns_outside_its_key() {
        let cases: [(&[u8], &[u8], bool); 6] = [
            (&[1, 0], &[1, 0], true),
            (&[1, 0, 0], &[1, 0], true),
            (&[1, 0], &[1, 0, 0], false),
            (&[1, 0, 2], &[1, 0], false),
            (&[1, 2], &[2, 1], false),
            (&[0, 1], &[1, 0], false),
        ];
        for (table, changeset, expected) in cases {
            let columns = Vec::from_iter(table.iter().map(|&key_position| DeclaredColumn {
                name: "".into(),
                key_position,
            }));
            assert_eq!(
                matches_key(&columns, changeset),
                expected,
                "{table:?} {changeset:?}"
            );
        }
    }
}
