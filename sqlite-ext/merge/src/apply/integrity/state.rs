//! Finds and writes rows in one state of the database: the merged one, or that of a side.
//!
//! The resolution of a merge's constraint violations compares these states. A side whose rows the
//! merge has renumbered is read through an exchange of old and new ids, so that a row has the same
//! id in all states.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, HashSet};

use maniac_base::Value;
use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::{Affinity, Collation, Column, quote_identifier};
use maniac_sqlite_host::{Connection, base_value, is_constraint};
use rusqlite::{Result, StatementStatus};

use super::model::{Model, Reference, Relation, UniqueKey};
use super::row::{Row, Values};
use crate::apply::table::Statements;
use crate::planner::{Renumbered, new_id};
use crate::rules::Rules;

/// The result of a write. The inner error is the message of a constraint that has rejected it.
pub(crate) type Attempt<T> = Result<std::result::Result<T, String>>;

/// The rows of one state of the database, accessed through a connection to it.
pub(crate) struct Rows<'c> {
    statements: RefCell<Statements<'c>>,
    /// The names of a side's tables, or `None` for the merged state.
    tables: Option<HashSet<Name>>,
    /// By table and column, the exchange of old and new ids that makes a side look renumbered.
    ids: HashMap<Name, HashMap<usize, BTreeMap<i64, i64>>>,
    /// The largest rowid that was deleted from each table. Its row may return, so it is not reused.
    deleted_rowids: RefCell<HashMap<Name, i64>>,
    /// True if the last query has found no index to use.
    pub has_scanned: Cell<bool>,
}

impl<'c> Rows<'c> {
    pub(crate) fn new(db: &'c Connection) -> Rows<'c> {
        Rows {
            statements: Statements::new(db).into(),
            tables: None,
            ids: HashMap::new(),
            deleted_rowids: RefCell::default(),
            has_scanned: false.into(),
        }
    }

    /// Shows a side as it would be with the new ids of `renumbered`.
    pub(crate) fn of_side(
        db: &'c Connection,
        model: &Model,
        renumbered: &[Renumbered],
    ) -> Result<Rows<'c>> {
        let mut names = db.prepare("SELECT name FROM sqlite_schema WHERE type = 'table'")?;
        let tables = Some(
            names
                .query_map([], |row| row.get::<_, String>(0).map(Name::from))?
                .collect::<Result<_>>()?,
        );
        let mut state = Rows {
            tables,
            ..Rows::new(db)
        };
        for Renumbered { table, old, new } in renumbered {
            // Exchange the ids in the table's key, and in all columns that refer to it.
            let id = model
                .relation(table)
                .and_then(|relation| Some((relation, relation.table.rowid_alias?)));
            let mut columns = Vec::from_iter(id);
            while let Some((relation, column)) = columns.pop() {
                let ids = state
                    .ids
                    .entry(relation.table.name.clone())
                    .or_default()
                    .entry(column)
                    .or_default();
                let is_visited = ids.insert(*old, *new).is_some();
                let is_reverse_visited = ids.insert(*new, *old).is_some();
                // If both ids were known for this column, its children have been visited. This ends
                // a cycle of foreign keys.
                if !(is_visited && is_reverse_visited) {
                    for key in model.keys_to(relation) {
                        if let Some(n) = key.to.iter().position(|&to| to == column) {
                            let [child, _] = model.ends(key);
                            columns.push((child, key.from[n]));
                        }
                    }
                }
            }
        }
        Ok(state)
    }

    /// Hides a side's local tables, whose rows take no part in the merge.
    pub(crate) fn without_local_tables(mut self, rules: &Rules) -> Rows<'c> {
        if let Some(tables) = &mut self.tables {
            tables.retain(|table| !rules.is_local(table));
        }
        self
    }

    /// Returns a column's value after the exchange of old and new ids.
    fn exchanged(&self, relation: &Relation, column: usize, value: &Value<'_>) -> Value<'static> {
        let ids = self
            .ids
            .get(&relation.table.name)
            .and_then(|columns| columns.get(&column));
        // `new_id` keeps the value's storage class, since a column may hold an id as text.
        ids.and_then(|ids| new_id(ids, value))
            .unwrap_or_else(|| value.clone().into_owned())
    }

    /// Returns the rows that satisfy `condition`, an SQL expression whose parameters are `values`.
    fn select<'m>(
        &self,
        relation: &'m Relation,
        condition: &Sql,
        values: Values,
    ) -> Result<Vec<Row<'m>>> {
        // A side that lacks the table has none of its rows.
        if let Some(tables) = &self.tables
            && !tables.contains(&relation.table.name)
        {
            return Ok(Vec::new());
        }

        // A side's connection lacks the application's functions, which generated columns may call.
        // So read a generated column only if a constraint depends on it.
        let is_needed = |n| {
            !relation.is_generated(n)
                || relation
                    .constrained
                    .iter()
                    .any(|columns| columns.contains(&n))
        };
        let count = relation.table.columns.len();
        let columns = Vec::from_iter((0..count).map(|n| {
            if is_needed(n) {
                relation.column(n)
            } else {
                "NULL".into()
            }
        }));
        let columns = columns.iter().joined(", ");
        let rowid = relation.rowid.unwrap_or("NULL");
        let sql = sql!(
            "SELECT {columns}, {rowid} FROM {} WHERE {condition}",
            relation.quoted()
        );

        let mut statements = self.statements.borrow_mut();
        let statement = statements.bound(&sql, values)?;
        let rows = statement.raw_query().mapped(|row| {
            let values =
                (0..count).map(|n| self.exchanged(relation, n, &base_value(row.get_ref_unwrap(n))));
            Ok(Row {
                relation,
                rowid: row.get(count)?,
                values: values.collect(),
            })
        });
        let rows = rows.collect();
        self.has_scanned
            .set(statement.reset_status(StatementStatus::FullscanStep) > 0);
        rows
    }

    /// Returns the condition that selects a row by its key, with its parameters.
    fn address(&self, row: &Row<'_>) -> (Sql, Values) {
        let relation = row.relation;
        if row.primary_key().is_none() {
            let rowid = row.rowid.map_or(Value::Null, Value::Integer);
            return (
                sql!("{} = ?", relation.rowid.unwrap_or("NULL")),
                vec![rowid],
            );
        }
        let parts = relation.table.key.iter().map(|part| {
            let test = sql!(
                "{} = ? {}",
                relation.column(part.column),
                self.collate(&part.collation)
            );
            (
                test,
                self.exchanged(relation, part.column, &row.values[part.column]),
            )
        });
        let (tests, values): (Vec<_>, _) = parts.unzip();
        (tests.iter().joined(" AND "), values)
    }

    fn collate(&self, collation: &Collation) -> Sql {
        match collation {
            // A side's connection lacks the application's collations, so compare bytewise there.
            Collation::Other(_) if self.tables.is_some() => "COLLATE BINARY".into(),
            _ => sql!("COLLATE {}", quote_identifier(collation.name())),
        }
    }

    /// Returns the row that has the key of `row`.
    pub(crate) fn get<'m>(&self, row: &Row<'m>) -> Result<Option<Row<'m>>> {
        let (condition, values) = self.address(row);
        let stored = self.select(row.relation, &condition, values)?.pop();
        // A search by rowid can find a row that has a primary key, which is a different row.
        Ok(stored.filter(|stored| stored.primary_key().is_some() == row.primary_key().is_some()))
    }

    /// Returns the rows that have these values, by the affinities and collations of the columns.
    pub(crate) fn find<'m>(
        &self,
        relation: &'m Relation,
        columns: &[usize],
        values: &Values,
    ) -> Result<Vec<Row<'m>>> {
        let test = |&n: &usize| {
            sql!(
                "{} IS ? {}",
                relation.column(n),
                self.collate(&relation.table.columns[n].collation)
            )
        };
        let values = columns
            .iter()
            .zip(values)
            .map(|(&n, value)| self.exchanged(relation, n, value));
        self.select(
            relation,
            &columns.iter().map(test).joined(" AND "),
            values.collect(),
        )
    }

    /// Returns the row that `child` refers to, or `None` if there is none or the reference has a
    /// NULL.
    pub(crate) fn parent<'m>(
        &self,
        model: &'m Model,
        key: &Reference,
        child: &Row<'_>,
    ) -> Result<Option<Row<'m>>> {
        let Some(values) = child.complete(&key.from) else {
            return Ok(None);
        };
        let [_, parent] = model.ends(key);
        Ok(self.find(parent, &key.to, &values)?.pop())
    }

    /// Returns true if `child` has a reference without NULLs, and no row matches it.
    pub(crate) fn is_orphan(
        &self,
        model: &Model,
        key: &Reference,
        child: &Row<'_>,
    ) -> Result<bool> {
        Ok(child.complete(&key.from).is_some() && self.parent(model, key, child)?.is_none())
    }

    /// Returns the rows that refer to a parent's values, by the parent's affinities and collations.
    pub(crate) fn children<'m>(
        &self,
        model: &'m Model,
        key: &Reference,
        values: &Values,
    ) -> Result<Vec<Row<'m>>> {
        let [child, parent] = model.ends(key);
        let tests = values.iter().enumerate().map(|(n, value)| {
            let from = child.column(key.from[n]);
            let to = &parent.table.columns[key.to[n]];
            let collate = self.collate(&to.collation);
            let typed = typed(n + 1, value, to);
            let n = n + 1;
            // The first test can use an index, and the second one is exact.
            // A parent's text also matches a child's number, which SQLite converts to text.
            let candidates = match to.affinity {
                Affinity::Text => sql!("IN (?{n}, CAST(?{n} AS NUMERIC))"),
                _ => sql!("= {typed}"),
            };
            sql!("{from} {collate} {candidates} AND +{from} = {typed} {collate}")
        });
        self.select(child, &tests.joined(" AND "), values.clone())
    }

    /// Returns all rows that violate a foreign key, in one pass over their table.
    pub(crate) fn orphans<'m>(&self, model: &'m Model, key: &Reference) -> Result<Vec<Row<'m>>> {
        let [child, parent] = model.ends(key);
        // The unary `+` removes the child's affinity, so that only the parent's applies.
        let tests = key.from.iter().zip(&key.to).map(|(&from, &to)| {
            let from = sql!("{}.{}", child.quoted(), child.column(from));
            (
                sql!("{from} NOT NULL"),
                sql!("maniac_parent.{} = +{from}", parent.column(to)),
            )
        });
        let (refers, matches): (Vec<_>, Vec<_>) = tests.unzip();
        let refers = refers.iter().joined(" AND ");
        let matches = matches.iter().joined(" AND ");
        let parent = parent.quoted();
        self.select(
            child,
            &sql!("{refers} AND NOT EXISTS (SELECT 1 FROM {parent} maniac_parent WHERE {matches})"),
            Vec::new(),
        )
    }

    /// Returns the rows that have a unique key of `row`.
    pub(crate) fn duplicates<'m>(&self, row: &Row<'m>) -> Result<Vec<Row<'m>>> {
        self.by_keys(row, row.relation.unique_keys.iter())
    }

    /// Returns the row that is identical to `row` by a unique key after the first `skipped`.
    /// Only the primary key and the keys of the rule 'identified by' count. The primary key is the
    /// first one.
    pub(crate) fn identical<'m>(&self, row: &Row<'m>, skipped: usize) -> Result<Option<Row<'m>>> {
        let keys = row
            .relation
            .unique_keys
            .iter()
            .skip(skipped)
            .filter(|key| key.identifies);
        Ok(self.by_keys(row, keys)?.into_iter().next())
    }

    /// Returns the rows that equal `row` in one of these unique keys.
    fn by_keys<'m>(
        &self,
        row: &Row<'m>,
        keys: impl Iterator<Item = &'m UniqueKey>,
    ) -> Result<Vec<Row<'m>>> {
        let relation = row.relation;
        let mut rows = Vec::new();
        // Present the row as a table of one row, so that SQLite evaluates the terms of an index
        // on it.
        let fields = relation
            .table
            .columns
            .iter()
            .zip(&row.values)
            .enumerate()
            .map(|(n, (column, value))| {
                sql!(
                    "{} {} AS {}",
                    typed(n + 1, value, column),
                    self.collate(&column.collation),
                    relation.column(n)
                )
            });
        let given = sql!(
            "(SELECT {}) {}",
            fields.joined(", "),
            quote_identifier(&relation.table.name)
        );
        for key in keys {
            let filter = key.filter.clone().unwrap_or(Sql::new("1"));
            let tests = key
                .terms
                .iter()
                .map(|term| sql!(" AND {term} = +(SELECT {term} FROM {given} WHERE {filter})"));
            rows.extend(self.select(
                relation,
                &sql!("({filter}){}", Sql::from_iter(tests)),
                row.values.clone(),
            )?);
        }
        Ok(rows)
    }

    /// Returns the defaults of columns.
    pub(crate) fn defaults(&self, relation: &Relation, columns: &[usize]) -> Result<Values> {
        // `default` has only constant defaults, so SQLite evaluates any other.
        let evaluate = |column: &Column| match (&column.default, &column.default_sql) {
            (None, Some(sql)) => {
                let db = self.statements.borrow().db;
                db.query_row(&sql!("SELECT {}", Sql::unchecked(sql)), [], |row| {
                    Ok(base_value(row.get_ref(0)?).into_owned())
                })
            }
            _ => Ok(column.default_value()),
        };
        columns
            .iter()
            .map(|&n| evaluate(&relation.table.columns[n]))
            .collect()
    }

    pub(crate) fn execute(&self, sql: &'static str) -> Result<()> {
        self.statements.borrow().db.execute_batch(sql)
    }

    pub(crate) fn delete(&self, row: &Row<'_>) -> Result<()> {
        let mut rowids = self.deleted_rowids.borrow_mut();
        let last = rowids.entry(row.relation.table.name.clone()).or_default();
        *last = row.rowid.unwrap_or(0).max(*last);
        let (condition, values) = self.address(row);
        let sql = sql!("DELETE FROM {} WHERE {condition}", row.relation.quoted());
        self.statements.borrow_mut().run(&sql, values)?;
        Ok(())
    }

    /// Inserts a row, under its rowid if that is free, and returns it as it is stored.
    pub(crate) fn insert<'m>(&self, row: &Row<'m>) -> Attempt<Row<'m>> {
        let relation = row.relation;
        let table = row.relation.quoted();
        let (mut names, mut values): (Vec<_>, Values) = relation
            .writable()
            .map(|n| (relation.column(n), row.values[n].clone()))
            .unzip();
        let mut marks = vec![Sql::new("?"); names.len()];
        if let Some(name) = relation.rowid {
            // Prefer the row's own rowid, then one after all deleted rows, then SQLite's choice.
            names.push(name.into());
            marks.push(sql!(
                "coalesce((SELECT :id WHERE NOT EXISTS (SELECT 1 FROM {table} WHERE {name} = :id)), \
                 (SELECT :next WHERE NOT EXISTS (SELECT 1 FROM {table} WHERE {name} >= :next)))"
            ));
            let next = self
                .deleted_rowids
                .borrow()
                .get(&relation.table.name)
                .and_then(|last| last.checked_add(1));
            values.extend([row.rowid, next].map(|rowid| rowid.map_or(Value::Null, Value::Integer)));
        }
        let sql = sql!(
            "INSERT OR ABORT INTO {table}({}) VALUES ({})",
            names.iter().joined(", "),
            marks.iter().joined(", ")
        );
        self.write(&sql, values, |db| Row {
            rowid: Some(db.last_insert_rowid()),
            ..row.clone()
        })
    }

    /// Sets the columns in which `new` differs from `old`, and returns the row as it is stored.
    pub(crate) fn update<'m>(&self, old: &Row<'m>, new: &Row<'m>) -> Attempt<Row<'m>> {
        let relation = old.relation;
        let columns = old.differences(new);
        let (condition, key) = self.address(old);
        let sets_generated = (0..old.values.len())
            .any(|n| relation.is_generated(n) && old.values[n] != new.values[n]);
        let clears_rowid = relation
            .table
            .rowid_alias
            .is_some_and(|id| new.values[id].is_null());
        // No UPDATE can make such a change, so report it as a constraint would.
        if columns.is_empty() || sets_generated || clears_rowid {
            return Ok(Err("the column cannot take the value".into()));
        }
        let sets = columns
            .iter()
            .map(|&n| sql!("{} = ?", relation.column(n)))
            .joined(", ");
        let sql = sql!(
            "UPDATE OR ABORT {} SET {sets} WHERE {condition}",
            relation.quoted()
        );
        self.write(&sql, [new.pick(&columns), key].concat(), |_| Row {
            rowid: old.rowid,
            ..new.clone()
        })
    }

    /// Runs a write, and reads its row back. `written` returns a row with the key to read.
    fn write<'m>(
        &self,
        sql: &Sql,
        values: Values,
        written: impl Fn(&Connection) -> Row<'m>,
    ) -> Attempt<Row<'m>> {
        match self.statements.borrow_mut().run(sql, values) {
            Err(error) if is_constraint(&error) => return Ok(Err(error.to_string())),
            done => done?,
        };
        let row = written(self.statements.borrow().db);
        let stored = self
            .get(&row)?
            .ok_or(rusqlite::Error::QueryReturnedNoRows)?;
        Ok(Ok(stored))
    }
}

/// Returns parameter `n`, which holds a value of `column`, with the affinity of that column.
fn typed(n: usize, value: &Value<'_>, column: &Column) -> Sql {
    match (column.affinity, value) {
        (Affinity::Text, Value::Text(_)) => sql!("CAST(?{n} AS TEXT)"),
        (Affinity::Text | Affinity::Blob, _)
        | (_, Value::Null | Value::Text(_) | Value::Blob(_)) => sql!("?{n}"),
        _ => sql!("CAST(?{n} AS NUMERIC)"),
    }
}
