//! Rows with named columns, which can be compared between schema versions.
//!
//! The derivation of a merge base across an upgrade of the schema uses them.

use std::collections::BTreeMap;
use std::rc::Rc;

use maniac_base::{JsonObject, Value};
use maniac_changeset::{Change, ROWID_COLUMN, TableHeader, Target};
use maniac_history::columns;
use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::{KeyForm, Schema, column_list, quote_identifier};
use maniac_sqlite_host::{
    Connection, ForeignKey, encoded, is_constraint, is_refusal, placeholders, row_values, sql_value,
};
use rusqlite::{OptionalExtension, params_from_iter};

use crate::error::Result;
use crate::spool::Spool;

pub(crate) type Cell = Value<'static>;
/// The name of a table, and the encoded key of a row.
pub(crate) type RowId = (Name, Vec<u8>);
pub(crate) type Values = BTreeMap<String, Cell>;

/// A table in one schema version.
pub(crate) struct Layout {
    pub table: String,
    /// The stored columns, after the rowid if that identifies the rows.
    pub columns: Vec<String>,
    /// The positions of the key's columns.
    pub key: Vec<usize>,
    /// For each column, the table that it is declared to refer to.
    pub parents: Vec<Option<Name>>,
    /// True for the rows that have NULL in their declared key.
    pub null_key: bool,
    /// The end of a statement about the row with a given key.
    selection: Sql,
}

impl Layout {
    /// Returns `None` if the schema lacks the table.
    pub(crate) fn new(
        schema: &Schema,
        target: Target<'_>,
        keys: &[ForeignKey],
    ) -> Option<Rc<Layout>> {
        let table = schema
            .table(target.table)
            .filter(|table| table.is_tracked())?;
        let by_rowid = target.null_key || table.key_form() == KeyForm::Rowid;
        // `columns` lists the fields of a changeset, which begin with the rowid if the table has no
        // key.
        let declared = columns(
            schema,
            &TableHeader {
                name: target.table,
                key: &[],
            },
        );
        let mut columns = Vec::new();
        if target.null_key {
            columns.push(ROWID_COLUMN.to_owned());
        }
        columns.extend(declared);

        // Build the condition that selects a row by its key.
        let in_key = table
            .changeset_columns()
            .enumerate()
            .filter(|(_, (n, _))| table.key_position(*n) != 0);
        let (declared_key, nulls): (Vec<_>, Vec<_>) = in_key
            .map(|(n, (_, column))| (n, sql!("{} ISNULL", quote_identifier(&column.name))))
            .unzip();
        let key = if by_rowid { vec![0] } else { declared_key };
        let mut terms: Vec<_> = key
            .iter()
            .map(|n| sql!("{} = ?", quote_identifier(&columns[*n])))
            .collect();
        // This rowid may now belong to a row whose key is complete, which must not match.
        if target.null_key && !nulls.is_empty() {
            terms.push(sql!("({})", nulls.iter().joined(" OR ")));
        }

        let parent = |column: &String| {
            let key = keys.iter().find(|key| {
                key.child.is_spelled(&table.name)
                    && key.columns.iter().any(|(from, _)| from == column)
            })?;
            Some(key.parent.clone())
        };
        Some(Rc::new(Layout {
            table: table.name.to_string(),
            parents: columns.iter().map(parent).collect(),
            columns,
            key,
            null_key: target.null_key,
            selection: sql!(
                "FROM main.{} WHERE {}",
                quote_identifier(&table.name),
                terms.iter().joined(" AND ")
            ),
        }))
    }

    /// Returns true if both layouts have the same key columns.
    pub(crate) fn has_key_of(&self, other: &Layout) -> bool {
        self.key
            .iter()
            .map(|n| &self.columns[*n])
            .eq(other.key.iter().map(|n| &other.columns[*n]))
    }

    /// Returns the row with a key, if `db` has it.
    pub(crate) fn read(self: &Rc<Self>, db: &Connection, key: &[Cell]) -> Result<Option<Row>> {
        let mut select = db.prepare(&sql!(
            "SELECT {} {}",
            column_list(&self.columns),
            self.selection
        ))?;
        let values = select.query_row(params_from_iter(key.iter().map(sql_value)), |row| {
            Ok(row_values(row))
        });
        Ok(values.optional()?.map(|values| Row {
            layout: self.clone(),
            values,
        }))
    }

    pub(crate) fn delete(&self, db: &Connection, key: &[Cell]) -> Result<()> {
        db.prepare(&sql!("DELETE {}", self.selection))?
            .execute(params_from_iter(key.iter().map(sql_value)))?;
        Ok(())
    }

    /// Calls `visit` with the key of each row of this table in `changes`.
    pub(crate) fn each_key(
        &self,
        changes: &Spool,
        visit: &mut dyn FnMut(&[Cell]) -> Result<()>,
    ) -> Result<()> {
        let target = Target {
            table: &self.table,
            null_key: self.null_key,
        };
        changes.try_for_each(&mut |header, change| {
            if Target::of(&header) == target {
                visit(&key_of(&header, &change))
            } else {
                Ok(())
            }
        })
    }
}

fn key_of(header: &TableHeader<'_>, change: &Change<'_>) -> Vec<Cell> {
    let values = change
        .keyed()
        .values()
        .enumerate()
        .filter(|(n, _)| header.is_key(*n));
    values
        .map(|(_, value)| value.unwrap_or_default().into_owned())
        .collect()
}

#[derive(Clone)]
pub(crate) struct Row {
    pub layout: Rc<Layout>,
    pub values: Vec<Cell>,
}

impl PartialEq for Row {
    fn eq(&self, other: &Row) -> bool {
        self.values == other.values
    }
}

impl Row {
    /// Returns each row that this one refers to, with the referring value.
    pub(crate) fn parents(&self) -> impl Iterator<Item = (RowId, Cell)> {
        let columns = self.layout.parents.iter().zip(&self.values);
        columns.filter_map(|(table, id)| Some(((table.clone()?, encoded([id])), id.clone())))
    }

    /// Returns the values by the names of their columns.
    pub(crate) fn named(self) -> Values {
        self.layout
            .columns
            .iter()
            .cloned()
            .zip(self.values)
            .collect()
    }

    pub(crate) fn json(&self, columns: impl IntoIterator<Item = usize>) -> String {
        let mut object = JsonObject::default();
        for n in columns {
            object.add(&self.layout.columns[n], &self.values[n]);
        }
        object.finish()
    }

    /// Inserts the row. Returns false if a constraint or an indexed expression refuses it.
    pub(crate) fn insert(&self, db: &Connection) -> Result<bool> {
        let table = quote_identifier(&self.layout.table);
        let marks = placeholders(self.values.len());
        let sql = sql!(
            "INSERT OR IGNORE INTO main.{table}({}) VALUES ({marks})",
            column_list(&self.layout.columns)
        );
        match db
            .prepare(&sql)?
            .execute(params_from_iter(self.values.iter().map(sql_value)))
        {
            Err(error) if is_refusal(&error) || is_constraint(&error) => Ok(false),
            rows => Ok(rows? == 1),
        }
    }
}
