//! The maintenance plan of one step, which is a simple view or a part of a composed one.
//!
//! A query is decomposed into [`JoinedRows`] and an operator over them:
//!
//! ```text
//!   SELECT c.region, count(*), sum(o.amount) FROM orders o JOIN customers c ON .. GROUP BY 1
//!
//!   joined rows   r0 = c.region, r1 = o.amount      deltas consist of these rows
//!   aggregation   k0 = r0, n, c1, s1                the backing table
//!   output        k0, n, CASE WHEN c1 > 0 THEN s1   the DuckDB view that users read
//! ```

use super::aggregation::Aggregation;
use super::column::{Column, null_row, stored_type};
use crate::parse::from_item::{FromItem, Relation, Size};
use crate::parse::select::PLACEHOLDER;
use maniac_duckdb_host::Release;
use maniac_model::schema::{MirrorColumn, MirrorTable};
use maniac_model::sql::{AsSql, Joined, Name, Sql, ident, sql};
use maniac_sink::Target;

/// The reason why a view or a step that depends on the current time has the class `Query`.
pub(crate) const RUNS_ON_READ: &str =
    "it depends on the current time, so it stores no rows and runs each time it is read";

/// The maintenance strategy of a view, as shown to users.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Class {
    /// Deltas are added to the view.
    Additive,
    /// The affected groups are recomputed.
    Groups,
    /// The first rows in some order are kept.
    Top,
    /// The view consists of hidden steps.
    Composed,
    /// A view is recomputed periodically, and a step whenever its inputs change.
    Whole,
    /// No rows are stored. Every read runs the query.
    Query,
}

impl Class {
    /// Returns the name that `maniac_views` shows.
    pub fn name(self) -> &'static str {
        match self {
            Class::Additive => "additive",
            Class::Groups => "groups",
            Class::Top => "top",
            Class::Composed => "composed",
            Class::Whole => "whole",
            Class::Query => "query",
        }
    }
}

/// The quantity that the cost of maintenance grows with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cost {
    /// The changed rows.
    Change,
    /// The rows that a join matches with the changed rows.
    Matches,
    /// All rows of the groups or partitions that have changed rows.
    Group,
    /// All rows of an input.
    Data,
}

impl Cost {
    pub fn name(self) -> &'static str {
        match self {
            Cost::Change => "change",
            Cost::Matches => "matches",
            Cost::Group => "group",
            Cost::Data => "data",
        }
    }
}

/// The *joined rows* of a step: the result of its FROM and WHERE clauses, reduced to the
/// expressions that the step reads. Those are the columns `r0`, `r1`, ...
#[derive(Clone, Debug, PartialEq)]
pub struct JoinedRows {
    pub sources: Vec<FromItem>,
    pub from: Sql,
    pub filter: Option<Sql>,
    pub row: Vec<Sql>,
}

/// The operator that turns joined rows into the rows of the view.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// Each joined row is a row of the view.
    Rows,
    /// Each joined row is the key of a group or a partition, whose `columns` are recomputed.
    /// `clauses` follow WHERE in that query.
    Groups {
        columns: Vec<Sql>,
        clauses: Sql,
        keys: Vec<usize>,
    },
    /// The first `count` joined rows are kept. `order` has a `PLACEHOLDER` for each column.
    Top { order: Sql, count: u64 },
    /// Joined rows consist of group keys and the arguments of additive aggregates.
    Aggregation(Aggregation),
    /// The query is not decomposed, and always runs in full.
    Whole,
}

/// The key of a keyed step.
#[derive(Clone, Debug, PartialEq)]
pub struct RowKey {
    /// The index among the step's columns.
    pub column: usize,
    /// For each source of the join, its column that equals the key, if it has one. A changed row of
    /// that source then names its key without a join.
    pub in_sources: Vec<Option<Sql>>,
}

/// Describes how the rows of one step are computed and maintained.
///
/// A *step* is one stage of a view: a join with at most one grouping, or a union of joins. Its
/// *backing table* stores its rows, unless it has [`Class::Query`]. A simple view is its own only
/// step, and any other is a [`Graph`](super::graph::Graph) of them.
#[derive(Clone, Debug, PartialEq)]
pub struct StepPlan {
    pub class: Class,
    pub cost: Cost,
    pub reason: String,
    /// The query, with a numbered `PLACEHOLDER` for each table in `reads`.
    pub query: Sql,
    pub reads: Vec<Name>,
    pub columns: Vec<Column>,
    /// One for each part of a union.
    pub joined: Vec<JoinedRows>,
    pub shape: Shape,
    /// The list of partition keys, which applies in a lake.
    pub partitions: Option<Sql>,
    /// Present in a [keyed](super::keyed) step, whose shape is `Groups` by that key.
    pub row_key: Option<RowKey>,
}

/// Replaces each numbered `PLACEHOLDER` with the result of `table`.
pub(crate) fn substitute_tables(text: &Sql, table: &dyn Fn(usize) -> Sql) -> Sql {
    let mut parts = text.split(PLACEHOLDER);
    let mut filled = parts.next().unwrap_or_default().to_string();
    for part in parts {
        let digits = part.bytes().take_while(u8::is_ascii_digit).count();
        let (number, rest) = part.split_at(digits);
        filled.push_str(&number.parse().map_or(Sql::default(), table));
        filled.push_str(rest);
    }
    Sql::unchecked(filled)
}

impl JoinedRows {
    /// Returns a query for the current joined rows that meet `condition`.
    pub fn rows(&self, target: &Target, condition: Option<&Sql>) -> Sql {
        self.select(
            &self.columns("1"),
            &|index| target.table(&self.sources[index].table),
            condition,
        )
    }

    /// Returns the select list: the columns `r0`, `r1`, ... and the weight `w`.
    pub fn columns(&self, weight: impl AsSql) -> Sql {
        let columns = self
            .row
            .iter()
            .enumerate()
            .map(|(index, text)| sql!("{text} AS r{index}, "));
        sql!("{}{weight} AS w", columns.collect::<Sql>())
    }

    /// Returns a SELECT from the join, with an optional additional condition. `table` returns the
    /// FROM item for the source with an index.
    pub fn select(&self, list: &Sql, table: &dyn Fn(usize) -> Sql, condition: Option<&Sql>) -> Sql {
        let filter = self.filter.iter().chain(condition).joined(" AND ");
        let filter = if filter.is_empty() {
            filter
        } else {
            sql!(" WHERE {filter}")
        };
        sql!(
            "SELECT {list} {}{filter}",
            substitute_tables(&self.from, table)
        )
    }

    /// Returns true if the text of a condition mentions the column.
    pub(crate) fn joins_on(&self, table: &str, column: &str) -> bool {
        let mut sources = self.sources.iter().filter(|source| source.table == table);
        sources.any(|source| {
            let from = format!(
                "{} {}",
                self.from,
                self.filter.as_deref().unwrap_or_default()
            )
            .replace('"', "");
            from.contains(&format!("{}.{column}", source.alias))
                || from.contains(&format!("USING ({column})"))
        })
    }

    /// Returns true if the table is the right side of a LEFT JOIN.
    fn is_optional(&self, table: &str) -> bool {
        self.sources
            .iter()
            .any(|source| source.table == table && source.outer_join.is_some())
    }
}

impl StepPlan {
    /// Returns the view's query with qualified table names.
    pub fn query(&self, target: &Target) -> Sql {
        substitute_tables(&self.query, &|index| target.table(&self.reads[index]))
    }

    pub fn reads(&self, table: &str) -> bool {
        self.reads.iter().any(|read| read == table)
    }

    /// Returns true if inserting into the table can remove NULL-extended joined rows.
    pub fn is_optional(&self, table: &str) -> bool {
        self.joined.iter().any(|joined| joined.is_optional(table))
    }

    /// Returns true if the step reads the unchanged rows of a table beside its delta.
    pub(crate) fn reads_around_delta(&self, table: &str) -> bool {
        // That happens on the right of a LEFT JOIN, and in a self-join.
        self.is_optional(table) || self.reads.iter().filter(|read| *read == table).count() > 1
    }

    /// Returns a query for all current joined rows.
    pub fn rows(&self, target: &Target) -> Sql {
        self.joined
            .iter()
            .map(|joined| joined.rows(target, None))
            .joined(" UNION ALL ")
    }

    /// Describes the view as an input table of other views.
    pub(crate) fn as_table(&self, name: &str) -> MirrorTable {
        let column = |column: &Column| MirrorColumn {
            name: column.name.clone(),
            ..MirrorColumn::default()
        };
        MirrorTable {
            source: Name::default(),
            name: name.into(),
            columns: self.columns.iter().map(column).collect(),
            key: self.delta_keys(),
            key_is_rowid: false,
            projection: None,
        }
    }

    /// Describes the result to the planner of the steps and views that read it.
    pub(crate) fn as_relation(&self, name: &str, size: Size) -> Relation {
        let columns = self
            .columns
            .iter()
            .map(|column| column.name.clone())
            .collect();
        Relation {
            name: name.into(),
            columns,
            from: Some(null_row(&self.columns)),
            size,
        }
    }

    /// Returns true if the result has a row for each group, or a limited number of rows.
    pub(crate) fn is_aggregated(&self) -> bool {
        match &self.shape {
            Shape::Aggregation(_) | Shape::Top { .. } => true,
            // The same shape serves window functions, which keep a row for each input row.
            Shape::Groups { clauses, .. } => clauses.starts_with(" GROUP BY"),
            Shape::Rows | Shape::Whole => false,
        }
    }

    /// Returns true if a sum or an average of floating-point numbers is maintained additively.
    pub(crate) fn has_float_sums(&self) -> bool {
        matches!(&self.shape, Shape::Aggregation(aggregation) if aggregation.has_float_sums())
    }

    /// Returns true if the query calls `avg`, and the last digit of that depends on DuckDB's plan.
    /// DuckDB 2.0 divides a sum by a count instead, where it can share either.
    pub(crate) fn has_varying_average(&self) -> bool {
        let query = self.query.to_lowercase();
        Release::DUCKDB_2.is_reached() && (query.contains("avg(") || query.contains("mean("))
    }

    /// Returns the column of a keyed step's source that equals the key, if there is one.
    pub(crate) fn key_in_source(&self, index: usize) -> Option<&Sql> {
        self.row_key.as_ref()?.in_sources[index].as_ref()
    }

    /// Returns the indexes of the group columns, or of all columns if the view is not grouped.
    pub fn keys(&self) -> Vec<usize> {
        match &self.shape {
            Shape::Rows | Shape::Top { .. } | Shape::Whole => (0..self.columns.len()).collect(),
            Shape::Groups { keys, .. } => keys.clone(),
            Shape::Aggregation(aggregation) => aggregation.positions.clone(),
        }
    }

    /// Returns the key of the step's delta, which has all old and all new rows of each changed key.
    pub(crate) fn delta_keys(&self) -> Vec<usize> {
        if self.is_aggregated() {
            self.keys()
        } else {
            (0..self.columns.len()).collect()
        }
    }

    /// Returns the reason why the target cannot store one of the column types, if any.
    pub fn unsupported_type(&self, target: &Target) -> Option<&'static str> {
        // Only a lake restricts the types, and a partitioned view ends up in one.
        if !target.is_lake() && self.partitions.is_none() {
            return None;
        }
        let types: Vec<&Sql> = match &self.shape {
            Shape::Aggregation(aggregation) => aggregation.stored_input_types().collect(),
            _ => self
                .columns
                .iter()
                .map(|column| &column.data_type)
                .collect(),
        };
        types
            .into_iter()
            .find_map(|data_type| Target::unsupported_in_lake(stored_type(target, data_type)))
    }

    /// Returns the name of the table that stores the view `name`.
    pub(crate) fn backing_table(&self, name: &str, target: &Target) -> Name {
        if self.output(name, target).is_some() {
            self.hidden_table_name(name).into()
        } else {
            name.into()
        }
    }

    /// Returns the query of the DuckDB view that users read, or `None` if they read the backing
    /// table directly.
    pub fn output(&self, name: &str, target: &Target) -> Option<Sql> {
        if self.class == Class::Query {
            return Some(substitute_tables(&self.query, &|index| {
                target.table_in_view(&self.reads[index])
            }));
        }
        let columns = |texts: &mut dyn Iterator<Item = Sql>| {
            let output = texts
                .zip(&self.columns)
                .map(|(text, Column { name, data_type })| {
                    sql!("CAST({text} AS {data_type}) AS {}", ident(name))
                });
            output.joined(", ")
        };
        // DuckDB resolves this name in the view's own schema, whatever the database's alias is.
        let backing = ident(&self.hidden_table_name(name));
        match &self.shape {
            Shape::Aggregation(aggregation) => {
                let listed = columns(&mut aggregation.output.iter().cloned());
                let having = aggregation
                    .having
                    .as_ref()
                    .map_or(Sql::default(), |having| sql!(" WHERE {having}"));
                Some(sql!(
                    "SELECT {listed} FROM (SELECT {} FROM {backing}){having}",
                    aggregation.values()
                ))
            }
            Shape::Rows | Shape::Groups { .. } | Shape::Top { .. } | Shape::Whole => {
                // Users can read the backing table itself, unless it stores a column in another
                // type.
                let needs_cast = self
                    .columns
                    .iter()
                    .any(|column| stored_type(target, &column.data_type) != &column.data_type);
                if !needs_cast {
                    return None;
                }
                let listed = columns(&mut self.columns.iter().map(|column| ident(&column.name)));
                Some(sql!("SELECT {listed} FROM {backing}"))
            }
        }
    }

    /// Plans whose state has a different layout or meaning get different names, so that a table
    /// of another plan is rebuilt.
    fn hidden_table_name(&self, name: &str) -> String {
        // A split aggregation has replaced its LEFT JOIN with two parts, and counts the rows of
        // both.
        let is_split =
            matches!(&self.shape, Shape::Aggregation(aggregation) if aggregation.is_split);
        let floats = if self.has_float_sums() { "float_" } else { "" };
        format!(
            "_maniac_{floats}{}_{name}",
            if is_split { "sums" } else { "view" }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_substituted() {
        let filled = substitute_tables(
            &Sql::new("FROM _maniac_source_1 AS o JOIN _maniac_source_10 AS i"),
            &|index| sql!("<{index}>"),
        );
        assert_eq!(filled, "FROM <1> AS o JOIN <10> AS i");
    }
}
