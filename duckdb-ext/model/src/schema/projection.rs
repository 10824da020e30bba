//! Builds the SQL that computes a mapped table from source rows.
//!
//! ```text
//!   orders          id, customer, note, created           rename id, exclude note, computed day = "created::DATE"
//!   orders_facts    order_id, customer, created, day      SELECT "id", "customer", "created", TRY((created::DATE))
//! ```
//!
//! A user's expression may end in a `--` comment, so a line break follows it wherever it is
//! embedded.

use std::collections::BTreeSet;

use super::layout::{Layout, listed};
use super::mapping::History;
use crate::sql::{Joined, Name, Sql, ident, literal, sql};

/// The extra column of a source scan that holds the row's key as JSON.
pub const KEY_COLUMN: &str = "_maniac_key";

/// A [`Mapping`](crate::schema::Mapping) resolved against the columns of its source table, by
/// [`map_table`](crate::schema::map_table). An unmapped table has none.
///
/// The *inputs* are the source columns, under the names by which expressions refer to them. The
/// *outputs*, or output columns, are those that the table has in the mirror.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Projection {
    /// The names by which expressions refer to the source columns, in source order.
    pub inputs: Vec<Name>,
    /// The output columns.
    pub outputs: Vec<OutputColumn>,
    /// The row filter.
    pub condition: Option<Sql>,
    /// The inputs that are output or read by an expression.
    pub needed: BTreeSet<Name>,
    /// The names that its expressions read.
    pub read: BTreeSet<Name>,
    /// The partitioning, sort order and indexes.
    pub layout: Layout,
    /// The history table or soft-delete table.
    pub history: Option<History>,
}

/// A column of the mapped table.
#[derive(Clone, Debug)]
pub struct OutputColumn {
    /// The name in the mirror.
    pub name: Name,
    /// The expression over the projection's inputs.
    pub expression: Sql,
    /// False if the column is an unchanged source column.
    pub is_computed: bool,
    /// DuckDB's name for the type. It is empty until the expression has been bound.
    pub data_type: Sql,
}

/// Equal definitions also spell their names alike, because a mirror shows the spelling.
impl PartialEq for OutputColumn {
    fn eq(&self, other: &OutputColumn) -> bool {
        let OutputColumn {
            name,
            expression,
            is_computed,
            data_type,
        } = self;
        name.is_spelled(&other.name)
            && *expression == other.expression
            && *is_computed == other.is_computed
            && *data_type == other.data_type
    }
}

impl Projection {
    /// Returns a FROM item that projects the source rows `from` to the columns `c0`, `c1` and so
    /// on.
    pub fn rows_of(&self, from: &Sql) -> Sql {
        let names = (0..self.outputs.len())
            .map(|index| sql!("c{index}"))
            .collect();
        self.named(from, names)
    }

    /// Returns the ORDER BY clause of a native table, which refers to columns by position.
    pub fn order(&self) -> Option<Sql> {
        let order = listed(&self.layout.order, |index| sql!("{}", index + 1));
        if order.is_empty() {
            return None;
        }
        Some(sql!(" ORDER BY {order}"))
    }

    /// Returns the ALTER TABLE clauses that set the partitioning and sort order in a lake.
    pub fn lake_layout(&self) -> Vec<Sql> {
        let Layout {
            partitions, order, ..
        } = &self.layout;
        let mut clauses = Vec::new();
        for (keyword, terms) in [("PARTITIONED", partitions), ("SORTED", order)] {
            if !terms.is_empty() {
                let terms = listed(terms, |index| ident(&self.outputs[index].name));
                clauses.push(sql!("SET {keyword} BY ({terms})"));
            }
        }
        clauses
    }

    /// Like `rows_of`, with the real names of the output columns.
    pub fn table_of(&self, from: &Sql) -> Sql {
        let names = self
            .outputs
            .iter()
            .map(|column| ident(&column.name))
            .collect();
        sql!("(FROM {})", self.named(from, names))
    }

    /// Returns a FROM item with the mapped and filtered rows of `from`, whose columns get `names`.
    /// A failing expression yields NULL, and a failing filter leaves its row out.
    fn named(&self, from: &Sql, names: Vec<Sql>) -> Sql {
        // DuckDB 1.5 hoists common subexpressions out of TRY, but not out of CASE. So each computed
        // value stands in a CASE, whose condition on an uncomputed column is always true.
        let uncomputed = self
            .outputs
            .iter()
            .find(|column| !column.is_computed)
            .map_or(Sql::new("true"), |column| column.expression.clone());
        let values = self.outputs.iter().map(|column| {
            if column.is_computed {
                sql!(
                    "CASE WHEN ({uncomputed} IS NULL) IS NOT NULL THEN {} END",
                    null_on_error(&column.expression)
                )
            } else {
                column.expression.clone()
            }
        });
        let values = values.joined(", ");
        let condition = self
            .condition()
            .map(|condition| sql!(" WHERE {}", null_on_error(&condition)));
        sql!(
            "(SELECT {values} FROM {from}{}) AS shown({})",
            condition.unwrap_or_default(),
            names.iter().joined(", ")
        )
    }

    /// Returns the filter cast to BOOLEAN. The cast may fail for some rows.
    pub fn condition(&self) -> Option<Sql> {
        self.condition
            .as_ref()
            .map(|condition| sql!("({condition}\n)::BOOLEAN"))
    }

    /// Returns a query for the key, column and reason of each failing expression, or `None` if
    /// there are no expressions.
    pub fn failures(&self, from: &Sql) -> Option<Sql> {
        // A computed column's failure counts only in a row that the filter includes.
        let is_included = self
            .condition()
            .as_ref()
            .map_or("true".into(), null_on_error);
        let computed = self.outputs.iter().filter(|column| column.is_computed);
        let mut failures = Vec::new();
        for column in computed {
            let reason = format!("{} fails on this row", column.expression.trim());
            failures.push(FailureCheck {
                condition: sql!("{} AND {is_included}", failed(&column.expression)),
                column: literal(&column.name),
                reason: literal(&reason),
            });
        }
        if let (Some(written), Some(condition)) = (&self.condition, self.condition()) {
            let reason = format!("{} fails on this row, which is left out", written.trim());
            failures.push(FailureCheck {
                condition: failed(&condition),
                column: "NULL".into(),
                reason: literal(&reason),
            });
        }
        if failures.is_empty() {
            return None;
        }

        // Each failing row yields a list with one entry for each expression, which is NULL unless
        // it has failed. Unnesting the list gives one result row for each failure.
        let any = failures
            .iter()
            .map(|check| sql!("({})", check.condition))
            .joined(" OR ");
        let failure = failures.iter().map(|check| {
            let FailureCheck {
                condition,
                column,
                reason,
            } = check;
            sql!(
                "CASE WHEN {condition} THEN {{'column': {column}::VARCHAR, 'reason': {reason}}} END"
            )
        });
        let failure = failure.joined(", ");
        Some(sql!(
            "SELECT key, failure.column AS column_name, failure.reason AS reason \
             FROM (SELECT {KEY_COLUMN} AS key, unnest([{failure}]) AS failure FROM {from} WHERE {any}) WHERE failure IS NOT NULL"
        ))
    }
}

/// The SQL that detects and describes the failure of one expression.
struct FailureCheck {
    /// Is true for a row on which the expression fails.
    condition: Sql,
    /// The name of the computed column as a literal, or NULL for the filter.
    column: Sql,
    reason: Sql,
}

/// Wraps an expression so that it yields NULL instead of an error. Its text may end in a comment.
pub fn null_on_error(expression: &Sql) -> Sql {
    sql!("TRY(({expression}\n))")
}

/// Returns a condition that is true if the expression fails. IS NULL itself never yields NULL.
fn failed(expression: &Sql) -> Sql {
    sql!("TRY(({expression}\n) IS NULL) IS NULL")
}
