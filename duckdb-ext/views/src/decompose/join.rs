//! Filtered joins of stored relations, which are what a single step can read.

use super::query::{ColumnId, Expr, Operator, SortKey};
use crate::parse::error::{PlanResult, refuse};
use crate::parse::from_item::{Relation, Size};
use crate::plan::step_plan::substitute_tables;
use maniac_model::sql::{Joined, Sql, ident, sql};

/// One occurrence of a table, a view or a step in a join.
#[derive(Clone, Debug)]
pub(crate) struct JoinInput {
    pub id: usize,
    pub relation: Relation,
    /// The arguments, if the relation is a table function.
    pub arguments: Vec<Expr>,
    /// The number of leading columns that are unique together, if known.
    pub unique_columns: Option<usize>,
    /// The conditions of a LEFT JOIN. `None` for an inner join.
    pub on: Option<Vec<Expr>>,
    /// True if the source computes a subquery of an expression. It then never duplicates a row.
    pub is_subquery: bool,
}

/// The FROM and WHERE clauses of a step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Join {
    pub sources: Vec<JoinInput>,
    pub filter: Vec<Expr>,
    /// The order that an ORDER BY has given to the rows.
    pub order: Vec<SortKey>,
}

/// The result of a query: expressions over a join.
#[derive(Clone, Debug)]
pub(crate) struct Rows {
    pub join: Join,
    pub columns: Vec<Expr>,
}

impl JoinInput {
    pub(crate) fn new(id: usize, relation: Relation) -> JoinInput {
        JoinInput {
            id,
            relation,
            arguments: Vec::new(),
            unique_columns: None,
            on: None,
            is_subquery: false,
        }
    }

    /// Returns all columns of this source alone.
    pub(crate) fn rows(self) -> Rows {
        let columns = (0..self.relation.columns.len())
            .map(|index| Expr::column(self.id, index))
            .collect();
        Rows {
            join: Join {
                sources: vec![self],
                ..Join::default()
            },
            columns,
        }
    }
}

impl Join {
    /// Forms the cross product with `other`.
    pub(crate) fn append(&mut self, other: Join) {
        self.sources.extend(other.sources);
        self.filter.extend(other.filter);
        if self.order.is_empty() {
            self.order = other.order;
        }
    }

    /// Adds a condition without subqueries. A LEFT JOIN whose unmatched rows it rejects becomes an
    /// inner join, which is cheaper to maintain.
    pub(crate) fn add_filter(&mut self, condition: Expr) {
        let mut conditions = condition.conjuncts();
        while let Some(condition) = conditions.pop() {
            for source in &mut self.sources {
                let id = source.id;
                let rejects_unmatched =
                    source.on.is_some() && condition.rejects_null(&|column| column.relation == id);
                // The conditions of the former LEFT JOIN become filters, which may in turn reject
                // the unmatched rows of another one.
                if rejects_unmatched && let Some(on) = source.on.take() {
                    conditions.extend(on);
                }
            }
            if condition != Expr::literal("true") {
                self.filter.push(condition);
            }
        }
    }

    /// Returns the size of the largest source.
    pub(crate) fn size(&self) -> Size {
        self.sources
            .iter()
            .map(|source| source.relation.size)
            .max()
            .unwrap_or(Size::OneRow)
    }

    /// Returns a join that has at least the values of `columns` that this one has, without the
    /// subqueries that they do not need.
    pub(crate) fn without_subqueries(&self, columns: &[ColumnId]) -> Join {
        let is_kept = |column: &ColumnId| {
            self.sources
                .iter()
                .any(|source| source.id == column.relation && !source.is_subquery)
        };
        let mut join = self.clone();
        let conditions = self
            .sources
            .iter()
            .filter(|source| !source.is_subquery)
            .flat_map(|source| source.on.iter().flatten());
        let needs_no_subquery = columns
            .iter()
            .copied()
            .chain(conditions.flat_map(Expr::columns))
            .all(|column| is_kept(&column));
        // Dropping a subquery together with the conditions on it can only add rows.
        if needs_no_subquery {
            join.sources.retain(|source| !source.is_subquery);
            join.filter
                .retain(|condition| condition.columns().iter().all(is_kept));
        }
        join
    }

    /// Prints an expression. Input `i` has the alias `_ti`, so that equal steps have equal texts.
    pub(crate) fn print(&self, value: &Expr) -> PlanResult<Sql> {
        match value {
            Expr::Column(ColumnId { relation, index }) => {
                let Some(position) = self
                    .sources
                    .iter()
                    .position(|source| source.id == *relation)
                else {
                    return refuse(
                        "a column is read where it is not incremental: outside its grouping, or as an outer reference \
                         within a set operation or an outer join",
                    );
                };
                Ok(sql!(
                    "_t{position}.{}",
                    ident(&self.sources[position].relation.columns[*index])
                ))
            }
            Expr::Call {
                operator,
                template,
                arguments,
            } => {
                let arguments = self.print_all(arguments)?;
                let text = if arguments.is_empty() {
                    template.clone()
                } else {
                    // `substitute_tables` fills in numbered placeholders, which here stand for
                    // arguments.
                    substitute_tables(template, &|index| arguments[index].clone())
                };
                let is_delimited = *operator == Operator::Literal
                    || (template.starts_with('(') && template.ends_with(')'));
                Ok(if is_delimited { text } else { sql!("({text})") })
            }
            Expr::Subquery(_) => {
                refuse("a subquery in the condition of an outer join is not incremental")
            }
        }
    }

    pub(crate) fn print_all(&self, values: &[Expr]) -> PlanResult<Vec<Sql>> {
        values.iter().map(|value| self.print(value)).collect()
    }

    /// Prints `keyword` and a conjunction, or nothing if there are no conditions.
    pub(crate) fn print_conditions(
        &self,
        keyword: &'static str,
        conditions: &[Expr],
    ) -> PlanResult<Sql> {
        let conditions = self.print_all(conditions)?.iter().joined(" AND ");
        Ok(if conditions.is_empty() {
            conditions
        } else {
            sql!(" {keyword} {conditions}")
        })
    }

    pub(crate) fn print_order(&self, order: &[SortKey]) -> PlanResult<Vec<Sql>> {
        order
            .iter()
            .map(|key| Ok(sql!("{}{}", self.print(&key.value)?, key.options)))
            .collect()
    }

    /// Prints a query whose columns are named `c0`, `c1`, ...
    pub(crate) fn select(&self, columns: &[Expr]) -> PlanResult<Sql> {
        let listed = self
            .print_all(columns)?
            .into_iter()
            .enumerate()
            .map(|(index, text)| sql!("{text} AS c{index}"));
        let mut query = sql!("SELECT {} FROM ", listed.joined(", "));
        for (position, source) in self.sources.iter().enumerate() {
            let table = self.print_source(position, &ident(&source.relation.name))?;
            query.push(match &source.on {
                _ if position == 0 => table,
                // The conditions of inner joins are in `filter`.
                None => sql!(" CROSS JOIN {table}"),
                Some(on) => sql!(
                    " LEFT JOIN {table} ON {}",
                    self.print(&Expr::all(on.clone()))?
                ),
            });
        }
        Ok(sql!(
            "{query}{}",
            self.print_conditions("WHERE", &self.filter)?
        ))
    }

    /// Prints a FROM clause that has the columns of the join and no rows, for finding types.
    pub(crate) fn empty_input(&self) -> PlanResult<Sql> {
        let mut from = Sql::new("FROM (SELECT 1)");
        for (position, source) in self.sources.iter().enumerate() {
            let table = source.relation.from.clone().unwrap_or_default();
            from.push(sql!(", {}", self.print_source(position, &table)?));
        }
        Ok(sql!("{from} WHERE false"))
    }

    /// Prints a FROM item: the source's table function, or else `table`.
    fn print_source(&self, position: usize, table: &Sql) -> PlanResult<Sql> {
        let JoinInput {
            relation: Relation { name, columns, .. },
            arguments,
            ..
        } = &self.sources[position];
        if arguments.is_empty() {
            return Ok(sql!("{table} AS _t{position}"));
        }
        let columns = columns.iter().map(|column| ident(column)).joined(", ");
        Ok(sql!(
            "{}({}) AS _t{position}({columns})",
            ident(name),
            self.print_all(arguments)?.iter().joined(", ")
        ))
    }
}
