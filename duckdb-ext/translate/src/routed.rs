//! Translates a routed query, whose result must have exactly SQLite's values and storage classes.

use maniac_model::schema::{ColumnProfile, ColumnType, MirrorTable, Representation};
use maniac_model::sql::{Joined, Sql, ident, sql};
use maniac_route::protocol::{Cell, MAX_ROWS, Query};
use maniac_sqlite_format::{Schema, Table};

use crate::error::{Outcome, Untranslatable};
use crate::runtime::json;
use crate::scope::{Budget, Relation, Scope};
use crate::statement;
use crate::table::columns_of;
use crate::value::{Class, Storage, Value};

/// A query for DuckDB, and the conversion of its result.
pub struct RoutedQuery {
    /// The query. Its columns are BIGINT, DOUBLE, VARCHAR or BLOB.
    pub sql: Sql,
    /// The class of each result column. After one that mixes integers and reals, `sql` has a column
    /// that is 1 for an integer, 0 for a real, and NULL if that is unknown.
    classes: Vec<Class>,
}

impl RoutedQuery {
    /// Translates a query. `tables` describes a table of `schema` with [`exact_relation`].
    ///
    /// # Errors
    /// Returns the reason if the translation might not return SQLite's result.
    pub fn new(query: &Query, schema: &Schema, tables: &dyn Fn(&Table) -> Outcome<Relation>) -> Outcome<RoutedQuery> {
        let relation = Resolver { query, schema, tables, budget: Budget::default() }.translate(&query.sql)?;
        relation.columns.iter().try_for_each(|column| column.readable().map(drop))?;
        let values = relation.columns.iter().map(|column| &column.value);
        if values.clone().any(|value| value.class == Class::Instant) {
            return Err(Untranslatable(format!("it returns {}", Class::Instant.describe())));
        }
        let outputs = values.clone().map(|value| match value.class {
            Class::Numeric => sql!("CAST({} AS DOUBLE), CAST({} AS BIGINT)", value.sql, value.is_integer()),
            Class::Real => sql!("CAST({} AS DOUBLE)", value.sql),
            Class::Time(_) => value.as_class(Class::Text),
            class if class.is_integer() => sql!("CAST({} AS BIGINT)", value.sql),
            _ => value.sql.clone(),
        });
        let sql = sql!(
            "SELECT {} FROM {}{} LIMIT {}",
            outputs.joined(", "),
            relation.sql,
            relation.order.clause(),
            MAX_ROWS + 1
        );
        Ok(RoutedQuery { sql, classes: values.map(|value| value.class).collect() })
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
        let (mut cells, mut values) = (Vec::with_capacity(values.len()), values.into_iter().map(Cell::from));
        for class in self.classes.iter().cycle() {
            let Some(cell) = values.next() else { break };
            cells.push(match (cell, (*class == Class::Numeric).then(|| values.next()).flatten()) {
                (Cell::Real(number), Some(Cell::Integer(1))) => Cell::Integer(number as i64),
                (Cell::Real(number), Some(Cell::Null)) if number.trunc() == number => {
                    return Err("a whole number in its result may be an integer or a real; cast it to REAL".into());
                }
                (Cell::Text(tagged), _) if *class == Class::Json => {
                    json::untagged(&String::from_utf8_lossy(&tagged))?.into()
                }
                (cell, _) => cell,
            });
        }
        if cells.len() > MAX_ROWS * self.columns() {
            Err(Untranslatable(format!("its result has more than {MAX_ROWS} rows")))
        } else {
            Ok(cells)
        }
    }
}

/// Resolves the names of tables, and inlines views.
struct Resolver<'a> {
    query: &'a Query,
    schema: &'a Schema,
    tables: &'a dyn Fn(&Table) -> Outcome<Relation>,
    budget: Budget,
}

impl Resolver<'_> {
    fn translate(&self, sql: &str) -> Outcome<Relation> {
        statement::translate(&Scope {
            routed: Some(self.query),
            ..Scope::new(sql, &|name| self.resolve(name), &self.budget)
        })
    }

    fn resolve(&self, name: &str) -> Outcome<Relation> {
        let view = self.schema.rows.iter().find(|row| row.kind == "view" && row.name.eq_ignore_ascii_case(name));
        match (self.schema.table(name), view.and_then(|view| view.sql.as_ref())) {
            (Some(table), _) => (self.tables)(table),
            (None, Some(sql)) => self.translate(sql),
            (None, None) => Err(Untranslatable(format!("it reads {name}, which the mirror does not have"))),
        }
    }
}

/// Describes the unmapped mirror table `name` with SQLite's values. `profiles` has an entry for
/// each of its columns. A query cannot read a column whose values cannot be recovered.
pub fn exact_relation(name: &Sql, table: &MirrorTable, definition: &Table, profiles: &[ColumnProfile]) -> Relation {
    let recovered = table.columns.iter().zip(profiles).map(|(column, profile)| {
        let stored = ident(&column.name);
        let cast =
            |class, to| (class, if column.column_type == to { stored.clone() } else { sql!("CAST({stored} AS {to})") });
        match profile.representation() {
            Some(Representation::Text) => cast(Class::Text, ColumnType::Varchar),
            Some(Representation::Integer) => cast(Class::Integer, ColumnType::BigInt),
            Some(Representation::Real) => cast(Class::Real, ColumnType::Double),
            Some(Representation::Numeric) => cast(Class::Numeric, ColumnType::Double),
            Some(Representation::Blob) => (Class::Ordered(ColumnType::Blob), stored),
            Some(Representation::Time(format)) => (Class::Time(format), stored),
            Some(Representation::Instant) => (Class::Instant, stored),
            Some(Representation::UnixSeconds) => (Class::Integer, sql!("epoch_us({stored}) // 1000000")),
            None => (Class::Inexact, "NULL".into()),
        }
    });
    let recovered: Vec<(Class, Sql)> = recovered.collect();
    let columns = columns_of(table, definition, |index, affinity| {
        let value = Value::new(recovered[index].0, sql!("c{index}"));
        Value { affinity: Some(affinity), storage: Storage::ByValue, is_exact: true, ..value }
    });
    let list = recovered.iter().enumerate().map(|(index, (_, sql))| sql!("{sql} AS c{index}")).joined(", ");
    Relation::new(sql!("(SELECT {list} FROM {name})"), columns)
}
