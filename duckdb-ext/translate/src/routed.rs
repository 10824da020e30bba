//! Translates a routed query, whose result must have exactly SQLite's values and storage classes.

use maniac_model::sql::{Joined, Sql, sql};
use maniac_route::protocol::{Cell, MAX_ROWS, Query};
use maniac_sqlite_format::Schema;

use crate::error::{Outcome, Untranslatable};
use crate::resolver::{Resolver, Tables};
use crate::runtime::json;
use crate::value::Class;

/// The translation of a routed query for DuckDB, and the conversion of its result.
///
/// A *routed query* is one that an application has sent to SQLite, and that the mirror answers
/// instead. It may fail at run time, after which SQLite runs it.
pub struct RoutedQuery {
    /// The query. Its columns are BIGINT, DOUBLE, VARCHAR or BLOB.
    pub sql: Sql,
    /// The class of each result column. After one that mixes integers and reals, `sql` has a column
    /// that is 1 for an integer, 0 for a real, and NULL if that is unknown.
    classes: Vec<Class>,
}

impl RoutedQuery {
    /// Translates a query.
    ///
    /// # Errors
    /// Returns the reason if the translation might not return SQLite's result.
    pub fn new(query: &Query, schema: &Schema, tables: Tables<'_>) -> Outcome<RoutedQuery> {
        let relation = Resolver::new(Some(query), schema, tables).translate(&query.sql)?;
        let values = relation.columns.iter().map(|column| &column.value);
        // SQLite's text for such a time has an unknown number of digits, so it cannot be restored.
        if values.clone().any(|value| value.class == Class::Instant) {
            return Err(Untranslatable(format!(
                "it returns {}",
                Class::Instant.describe()
            )));
        }
        let outputs = values.clone().map(|value| match value.class {
            // This class mixes integers and reals, so a second column says which one a row has.
            Class::Numeric => sql!(
                "CAST({} AS DOUBLE), CAST({} AS BIGINT)",
                value.sql,
                value.is_integer()
            ),
            Class::Real => sql!("CAST({} AS DOUBLE)", value.sql),
            // SQLite stores a time as text, so it is printed in its column's format.
            Class::Time(_) => value.as_class(Class::Text),
            class if class.is_integer() => sql!("CAST({} AS BIGINT)", value.sql),
            _ => value.sql.clone(),
        });
        // One row beyond the limit lets `convert` detect a result that is too large.
        let sql = sql!(
            "SELECT {} FROM {}{} LIMIT {}",
            outputs.joined(", "),
            relation.sql,
            relation.order.clause(),
            MAX_ROWS + 1
        );
        Ok(RoutedQuery {
            sql,
            classes: values.map(|value| value.class).collect(),
        })
    }

    /// Returns the number of columns in SQLite's result.
    pub fn columns(&self) -> usize {
        self.classes.len()
    }

    /// Converts DuckDB's values to SQLite's. Both are listed row by row.
    ///
    /// # Errors
    /// Returns the reason if the result is too large, or the storage class of a number is unknown.
    pub fn convert(&self, values: Vec<maniac_model::source::Value>) -> Outcome<Vec<Cell>> {
        let mut cells = Vec::with_capacity(values.len());
        let mut values = values.into_iter().map(Cell::from);
        for class in self.classes.iter().cycle() {
            let Some(cell) = values.next() else { break };
            let is_integer = if *class == Class::Numeric {
                values.next()
            } else {
                None
            };
            cells.push(convert_cell(cell, *class, is_integer)?);
        }
        if cells.len() > MAX_ROWS * self.columns() {
            return Err(Untranslatable(format!(
                "its result has more than {MAX_ROWS} rows"
            )));
        }
        Ok(cells)
    }
}

/// Converts one value. `is_integer` is the extra column of a class that mixes integers and reals.
fn convert_cell(cell: Cell, class: Class, is_integer: Option<Cell>) -> Outcome<Cell> {
    match (cell, is_integer) {
        (Cell::Real(number), Some(Cell::Integer(1))) => Ok(Cell::Integer(number as i64)),
        // A fraction would prove a real, but a whole number needs the extra column.
        (Cell::Real(number), Some(Cell::Null)) if number.trunc() == number => {
            Err("a whole number in its result may be an integer or a real; cast it to REAL".into())
        }
        // A value from JSON arrives as a text whose first letter says whether it is a number.
        (Cell::Text(tagged), _) if class == Class::Json => {
            Ok(json::untagged(&String::from_utf8_lossy(&tagged))?.into())
        }
        (cell, _) => Ok(cell),
    }
}
