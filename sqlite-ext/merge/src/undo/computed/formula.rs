//! Evaluates the expressions of a stored generated column or an index, and compares the result
//! with what the database holds.

use std::collections::BTreeSet;
use std::fmt;

use maniac_base::Value;
use maniac_history::sql_literal;
use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::{Generated, Table, column_list, quote_identifier, tokens};
use maniac_sqlite_host::{Connection, is_refusal, row_values, sql_value};
use rusqlite::{OptionalExtension, params_from_iter};

use super::operations::Operations;
use crate::error::Result;
use crate::expressions::{IndexExpressions, generated_expression};
use crate::planner::rowid_name;

/// Lists the name and the statement of a table's indexes that have a condition, an expression (-2)
/// or a virtual generated column (2).
const COMPUTED_INDEXES: &str = "SELECT i.name, (SELECT sql FROM sqlite_schema WHERE type = 'index' AND name = i.name) \
     FROM pragma_index_list(?1) i WHERE i.partial OR EXISTS (SELECT 1 FROM pragma_index_xinfo(i.name) x \
     WHERE x.cid = -2 OR x.cid IN (SELECT cid FROM pragma_table_xinfo(?1) WHERE hidden = 2))";

type Values = Vec<Value<'static>>;

/// The columns and values by which a row is found.
#[derive(Default)]
pub(super) struct RowKey {
    pub columns: Vec<String>,
    pub values: Values,
}

impl fmt::Display for RowKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.columns.iter().zip(&self.values);
        let pairs = pairs.map(|(column, value)| format!("{column}={}", sql_literal(value)));
        formatter.write_str(&Vec::from_iter(pairs).join(" "))
    }
}

/// Where a database keeps the result of a formula.
enum Storage {
    Column(Name),
    Index { name: String, filter: Option<Sql> },
}

/// Expressions whose results a database stores.
pub(super) struct Formula {
    pub table: Name,
    /// The words for a message, such as `index by_price`.
    pub description: String,
    storage: Storage,
    terms: Vec<Sql>,
    /// The expressions, followed by those of the generated columns that they read.
    all_expressions: Vec<Sql>,
    /// The ordinary columns on which the result depends.
    inputs: Vec<Name>,
    /// True if the result is that of a generated column, or depends on one.
    has_generated_column: bool,
    /// The primary key, or else the rowid.
    key: Vec<String>,
    /// The columns with which an index entry ends: the rowid, or else the primary key.
    locator: Vec<String>,
}

impl Formula {
    /// Returns the formulas of a table and its indexes.
    pub(super) fn of_table(db: &Connection, table: &Table) -> Result<Vec<Formula>> {
        let mut formulas = Vec::new();
        for (n, column) in table.columns.iter().enumerate() {
            if column.generated == Generated::Stored
                && let Some(expression) = generated_expression(&table.sql, n)
            {
                let description = format!("column {}.{}", table.name, column.name);
                let storage = Storage::Column(column.name.clone());
                formulas.push(Formula::new(table, description, storage, vec![expression]));
            }
        }
        let mut query = db.prepare(COMPUTED_INDEXES)?;
        let indexes = query.query_map([table.name.as_str()], |row| row.try_into())?;
        for index in indexes.collect::<rusqlite::Result<Vec<(String, Option<String>)>>>()? {
            let (name, sql) = index;
            let IndexExpressions { terms, filter } = match sql {
                Some(sql) => IndexExpressions::parse(&sql)?,
                None => terms_of_constraint(db, &name)?,
            };
            let description = format!("index {name}");
            formulas.push(Formula::new(
                table,
                description,
                Storage::Index { name, filter },
                terms,
            ));
        }
        Ok(formulas)
    }

    fn new(table: &Table, description: String, storage: Storage, terms: Vec<Sql>) -> Formula {
        let mut all_expressions = terms.clone();
        if let Storage::Index { filter, .. } = &storage {
            all_expressions.extend(filter.clone());
        }
        let mut read = BTreeSet::new();
        let mut inputs = Vec::new();
        let mut next = 0;
        while let Some(expression) = all_expressions.get(next).cloned() {
            next += 1;
            for token in tokens(&expression).unwrap_or_default() {
                let Some(n) = table
                    .position(&token.unquoted())
                    .filter(|n| read.insert(*n))
                else {
                    continue;
                };
                match generated_expression(&table.sql, n) {
                    Some(generated) => all_expressions.push(generated),
                    None => inputs.push(table.columns[n].name.clone()),
                }
            }
        }

        let has_generated_column =
            matches!(storage, Storage::Column(_)) || read.len() > inputs.len();

        let declared = table
            .key
            .iter()
            .map(|part| table.columns[part.column].name.to_string());
        let declared = Vec::from_iter(declared);
        let rowid = if table.without_rowid {
            None
        } else {
            rowid_name([table])
        };
        let locator = rowid.map_or(declared.clone(), |name| vec![name.to_owned()]);
        Formula {
            table: table.name.clone(),
            description,
            storage,
            terms,
            all_expressions,
            inputs,
            has_generated_column,
            key: if declared.is_empty() {
                locator.clone()
            } else {
                declared
            },
            locator,
        }
    }

    /// Returns true if the other formula, of another version, has this table and these expressions.
    pub(super) fn computes_same(&self, other: &Formula) -> bool {
        self.table.is_spelled(&other.table)
            && self.description == other.description
            && self.all_expressions == other.all_expressions
    }

    /// Returns the keys of all rows of the table.
    pub(super) fn keys(&self, db: &Connection) -> Result<Vec<RowKey>> {
        let table = quote_identifier(&self.table);
        let mut query = db.prepare(&sql!("SELECT {} FROM {table}", column_list(&self.key)))?;
        let mut keys = Vec::new();
        for values in query.query_map([], |row| Ok(row_values(row)))? {
            keys.push(RowKey {
                columns: self.key.clone(),
                values: values?,
            });
        }
        Ok(keys)
    }

    /// Returns the values on which the result for a row depends, or `None` if there is no such row.
    pub(super) fn inputs_of(&self, db: &Connection, key: &RowKey) -> Result<Option<Values>> {
        let columns = Vec::from_iter(self.inputs.iter().map(|name| quote_identifier(name)));
        Ok(self.select(db, &columns, key)?)
    }

    /// Returns true if every supported release of SQLite computes the same result for a row.
    pub(super) fn is_portable(
        &self,
        db: &Connection,
        key: &RowKey,
        inputs: &[Value<'_>],
    ) -> Result<bool> {
        let results = self.results_of(db, key)?.unwrap_or_default();
        let mut values = inputs.iter().chain(&results);
        let operations = self.all_expressions.iter().map(|sql| Operations::of(sql));
        let operations = operations.max().unwrap_or(Operations::Comparisons);
        Ok(match operations {
            Operations::Comparisons if !self.has_generated_column => true,
            // The affinity of a generated column may turn a real number into text.
            Operations::Comparisons | Operations::Text => {
                !values.any(|value| matches!(value, Value::Real(_)))
            }
            Operations::Arithmetic => {
                values.all(|value| matches!(value, Value::Integer(_) | Value::Null))
            }
            Operations::Other => false,
        })
    }

    /// Returns true if the database holds what this SQLite computes for a row, or lacks the row.
    pub(super) fn is_reproduced(&self, db: &Connection, key: &RowKey) -> Result<bool> {
        let (index, filter) = match &self.storage {
            Storage::Index { name, filter } => (name, filter.clone().unwrap_or(Sql::new("1"))),
            Storage::Column(column) => {
                // The comparison gives the result the column's affinity, as storing it does.
                let is_equal = sql!(
                    "{} COLLATE BINARY IS {}",
                    quote_identifier(column),
                    self.terms[0]
                );
                let answer = self.select(db, &[is_equal], key)?;
                return Ok(answer.is_none_or(|answer| answer == [Value::Integer(1)]));
            }
        };

        let mut selected = Vec::from_iter(self.locator.iter().map(|name| quote_identifier(name)));
        let mut tests = Vec::from_iter(selected.iter().map(|column| sql!("{column} = ?")));
        selected.push(sql!("({filter}) IS TRUE"));
        let (Some(mut values), Some(results)) =
            (self.select(db, &selected, key)?, self.results_of(db, key)?)
        else {
            return Ok(true);
        };
        let needs_entry = values.pop() == Some(Value::Integer(1));

        // SQLite seeks the entry by these values, and takes the index's own condition for granted.
        values.extend(results);
        tests.extend(self.terms.iter().map(|term| sql!("({term}) IS ?")));
        let sql = sql!(
            "SELECT 1 FROM {} INDEXED BY {} WHERE ({filter}) AND {}",
            quote_identifier(&self.table),
            quote_identifier(index),
            tests.iter().joined(" AND ")
        );
        let has_entry = db
            .prepare(&sql)?
            .exists(params_from_iter(values.iter().map(sql_value)))?;
        Ok(has_entry == needs_entry)
    }

    /// Evaluates the terms for a row. Returns `None` without that row, and also if they fail, as
    /// they may for a row that a partial index leaves out.
    fn results_of(&self, db: &Connection, key: &RowKey) -> Result<Option<Values>> {
        match self.select(db, &self.terms, key) {
            Err(error) if is_refusal(&error) => Ok(None),
            results => Ok(results?),
        }
    }

    fn select(
        &self,
        db: &Connection,
        items: &[Sql],
        key: &RowKey,
    ) -> rusqlite::Result<Option<Values>> {
        let tests = key
            .columns
            .iter()
            .map(|column| sql!("{} IS ?", quote_identifier(column)));
        // A constant expression has no inputs, but a query needs a column.
        let items = if items.is_empty() {
            Sql::new("1")
        } else {
            items.iter().joined(", ")
        };
        let sql = sql!(
            "SELECT {items} FROM {} WHERE {}",
            quote_identifier(&self.table),
            tests.joined(" AND ")
        );
        let parameters = params_from_iter(key.values.iter().map(sql_value));
        db.prepare(&sql)?
            .query_row(parameters, |row| Ok(row_values(row)))
            .optional()
    }
}

/// Returns the columns of the index of a UNIQUE constraint, which has no statement of its own.
fn terms_of_constraint(db: &Connection, index: &str) -> Result<IndexExpressions> {
    let mut query =
        db.prepare("SELECT name, coll FROM pragma_index_xinfo(?) WHERE key ORDER BY seqno")?;
    let mut terms = Vec::new();
    for term in query.query_map([index], |row| row.try_into())? {
        let (column, collation): (String, String) = term?;
        terms.push(sql!(
            "{} COLLATE {}",
            quote_identifier(&column),
            quote_identifier(&collation)
        ));
    }
    Ok(IndexExpressions {
        terms,
        filter: None,
    })
}
