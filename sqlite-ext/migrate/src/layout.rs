//! Builds the statements that copy a table's rows between the source, the work branch and the
//! database in memory.

use maniac_base::Value;
use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::{ROWID_NAMES, quote_identifier};
use maniac_sqlite_host::{Connection, base_value, encoded, placeholders, row_values, sql_value};
use rusqlite::types::ToSqlOutput;
use rusqlite::{OptionalExtension, Row, Statement, params_from_iter};

use crate::error::{MigrateError, Result};

/// The values of a row's key: its rowid, or the primary key of a WITHOUT ROWID table.
pub(crate) type Key = Vec<Value<'static>>;

pub(crate) struct Column {
    pub name: Name,
    pub is_in_key: bool,
}

/// Whether the rowids that no INTEGER PRIMARY KEY holds are copied with their rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HiddenRowids {
    Kept,
    Arbitrary,
}

/// The columns and the key of a table.
pub(crate) struct Layout {
    pub name: Name,
    /// The columns that are not generated.
    pub columns: Vec<Column>,
    /// The index of the INTEGER PRIMARY KEY.
    pub id: Option<usize>,
    /// A name of the rowid, unless the table is WITHOUT ROWID.
    rowid: Option<Sql>,
    /// True if the rowid is copied as a first value, because no column holds it.
    pub copies_rowid: bool,
}

impl Layout {
    /// Reads the table that `name` refers to.
    pub(crate) fn read(db: &Connection, name: &str, rowids: HiddenRowids) -> Result<Layout> {
        let mut query = db.prepare("SELECT name, pk > 0, hidden FROM pragma_table_xinfo(?)")?;
        let mut all_columns = Vec::new();
        let mut rows = query.query([name])?;
        while let Some(row) = rows.next()? {
            let column = Column {
                name: row.get::<_, String>(0)?.into(),
                is_in_key: row.get(1)?,
            };
            // `table_xinfo` marks generated columns as hidden, and they cannot be copied.
            let is_hidden = row.get::<_, u8>(2)? != 0;
            all_columns.push((column, is_hidden));
        }

        // Find a name of the rowid that no column has taken. Selecting it fails only WITHOUT ROWID.
        let free = ROWID_NAMES
            .iter()
            .find(|rowid| all_columns.iter().all(|(column, _)| column.name != **rowid));
        let free = free.ok_or_else(|| MigrateError::HiddenRowid {
            table: name.to_owned(),
        })?;
        let has_rowid = db
            .prepare(&sql!("SELECT {free} FROM {}", quote_identifier(name)))
            .is_ok();
        let rowid = has_rowid.then(|| Sql::new(free));
        let columns: Vec<Column> = all_columns
            .into_iter()
            .filter(|(_, is_hidden)| !is_hidden)
            .map(|(column, _)| column)
            .collect();

        // A primary key without an index of its own is the INTEGER PRIMARY KEY.
        let has_key_index: bool = db.query_row(
            "SELECT count(*) FROM pragma_index_list(?) WHERE origin = 'pk'",
            [name],
            |row| row.get(0),
        )?;
        let id = if has_rowid && !has_key_index {
            columns.iter().position(|column| column.is_in_key)
        } else {
            None
        };
        let copies_rowid = rowids == HiddenRowids::Kept && has_rowid && id.is_none();
        Ok(Layout {
            name: name.into(),
            columns,
            id,
            rowid,
            copies_rowid,
        })
    }

    /// Returns true if a row has the same key wherever it is copied to.
    pub(crate) fn has_stable_key(&self) -> bool {
        self.copies_rowid || self.id.is_some() || self.rowid.is_none()
    }

    pub(crate) fn quoted_name(&self) -> Sql {
        quote_identifier(&self.name)
    }

    /// Returns the quoted names of the copied values.
    pub(crate) fn values(&self) -> Vec<Sql> {
        let mut names = Vec::with_capacity(self.columns.len() + 1);
        if self.copies_rowid
            && let Some(rowid) = &self.rowid
        {
            names.push(rowid.clone());
        }
        names.extend(
            self.columns
                .iter()
                .map(|column| quote_identifier(&column.name)),
        );
        names
    }

    /// Returns the quoted names that a [`Key`] has values for.
    pub(crate) fn key(&self) -> Vec<Sql> {
        match &self.rowid {
            Some(rowid) => vec![rowid.clone()],
            None => self.declared_key(),
        }
    }

    /// Returns the quoted names of the primary key's columns.
    pub(crate) fn declared_key(&self) -> Vec<Sql> {
        self.columns
            .iter()
            .filter(|column| column.is_in_key)
            .map(|column| quote_identifier(&column.name))
            .collect()
    }

    /// Returns a condition on the key. It also tells apart keys that only a column's collation
    /// equates.
    pub(crate) fn has_key(&self) -> Sql {
        is_exactly(&self.key())
    }

    pub(crate) fn select_all<'c>(&self, db: &'c Connection) -> rusqlite::Result<Statement<'c>> {
        db.prepare(&sql!(
            "SELECT {} FROM {}",
            self.values().iter().joined(", "),
            self.quoted_name()
        ))
    }

    pub(crate) fn select_by_key<'c>(&self, db: &'c Connection) -> rusqlite::Result<Statement<'c>> {
        db.prepare(&sql!(
            "SELECT {} FROM {} WHERE {}",
            self.values().iter().joined(", "),
            self.quoted_name(),
            self.has_key()
        ))
    }

    pub(crate) fn insert<'c>(&self, db: &'c Connection) -> rusqlite::Result<Statement<'c>> {
        let values = self.values();
        let marks = placeholders(values.len());
        db.prepare(&sql!(
            "INSERT OR ABORT INTO {}({}) VALUES ({marks})",
            self.quoted_name(),
            values.iter().joined(", ")
        ))
    }

    /// Prepares the deletion of one row that has exactly the bound values at these positions.
    pub(crate) fn delete_by_values<'c>(
        &self,
        db: &'c Connection,
        positions: &[usize],
    ) -> rusqlite::Result<Statement<'c>> {
        let table = self.quoted_name();
        let values = self.values();
        let condition = is_exactly(&Vec::from_iter(
            positions.iter().map(|n| values[*n].clone()),
        ));
        // A table without a key may have equal rows, so the subquery picks one of them.
        db.prepare(&match &self.rowid {
            Some(rowid) => {
                sql!("DELETE FROM {table} WHERE {rowid} = (SELECT {rowid} FROM {table} WHERE {condition})")
            }
            None => sql!("DELETE FROM {table} WHERE {condition}"),
        })
    }

    pub(crate) fn delete_keys<'k>(
        &self,
        db: &Connection,
        keys: impl IntoIterator<Item = &'k Key>,
    ) -> rusqlite::Result<()> {
        let mut delete = db.prepare(&sql!(
            "DELETE FROM {} WHERE {}",
            self.quoted_name(),
            self.has_key()
        ))?;
        for key in keys {
            delete.execute(params_from_iter(key.iter().map(sql_value)))?;
        }
        Ok(())
    }

    /// Copies those of the rows that exist.
    pub(crate) fn copy_keys<'k>(
        &self,
        from: &Connection,
        to: &Connection,
        keys: impl IntoIterator<Item = &'k Key>,
    ) -> rusqlite::Result<()> {
        let mut select = self.select_by_key(from)?;
        let mut insert = self.insert(to)?;
        for key in keys {
            let parameters = params_from_iter(key.iter().map(sql_value));
            select
                .query_row(parameters, |row| pass(row, &mut insert))
                .optional()?;
        }
        Ok(())
    }

    /// Describes a row of [`Layout::select_all`] by its key, or by all values if it has none.
    pub(crate) fn describe(&self, row: &Row<'_>) -> String {
        let mut object = maniac_base::JsonObject::default();
        let has_key = self.columns.iter().any(|column| column.is_in_key);
        let first_column = usize::from(self.copies_rowid);
        for (n, column) in self.columns.iter().enumerate() {
            if column.is_in_key || !has_key {
                object.add(
                    &column.name,
                    &base_value(row.get_ref_unwrap(first_column + n)),
                );
            }
        }
        object.finish()
    }

    /// Describes the row with a key as [`Layout::describe`] does. Fails if `db` lacks it.
    pub(crate) fn describe_key(&self, db: &Connection, key: &Key) -> rusqlite::Result<String> {
        self.select_by_key(db)?
            .query_row(params_from_iter(key.iter().map(sql_value)), |row| {
                Ok(self.describe(row))
            })
    }
}

/// Compares columns with numbered parameters. The first comparison can use indexes, and the second
/// one ignores collations and affinities.
fn is_exactly(columns: &[Sql]) -> Sql {
    let list = |item: &dyn Fn(&Sql, usize) -> Sql| {
        columns
            .iter()
            .zip(1..)
            .map(|(name, n)| item(name, n))
            .joined(", ")
    };
    let names = list(&|name, _| name.clone());
    let marks = list(&|_, n| sql!("?{n}"));
    let exact = list(&|name, _| sql!("+{name} COLLATE BINARY, typeof({name})"));
    let exact_marks = list(&|_, n| sql!("?{n}, typeof(?{n})"));
    sql!("({names}) IS ({marks}) AND ({exact}) IS ({exact_marks})")
}

/// Runs a statement with the values of a row, and returns the number of changed rows.
pub(crate) fn pass(row: &Row<'_>, statement: &mut Statement<'_>) -> rusqlite::Result<usize> {
    let values =
        (0..row.as_ref().column_count()).map(|n| ToSqlOutput::Borrowed(row.get_ref_unwrap(n)));
    statement.execute(params_from_iter(values))
}

/// Returns the encoded row with this key, if there is one.
pub(crate) fn record(select: &mut Statement<'_>, key: &Key) -> rusqlite::Result<Option<Vec<u8>>> {
    select
        .query_row(params_from_iter(key.iter().map(sql_value)), |row| {
            Ok(encoded(&row_values(row)))
        })
        .optional()
}

/// Returns the AUTOINCREMENT counters, or `None` if the database has no table for them.
pub(crate) fn counters(db: &Connection) -> rusqlite::Result<Option<Vec<(String, i64)>>> {
    if !db
        .prepare("SELECT 1 FROM main.sqlite_master WHERE name = 'sqlite_sequence'")?
        .exists([])?
    {
        return Ok(None);
    }
    db.prepare("SELECT name, seq FROM main.sqlite_sequence")?
        .query_map([], |row| row.try_into())?
        .collect::<Result<_, _>>()
        .map(Some)
}
