//! Turns subqueries into joins.
//!
//! A correlated subquery is computed for all values of its outer references at once. If it reads
//! them only in equalities, the other side of each equality becomes a key. Otherwise it is joined
//! with its *domain*, the distinct values of those references, which become the keys (Neumann and
//! Kemper, "Unnesting Arbitrary Queries", 2015). A step then reduces it to one row for each key,
//! and the outer query reads that step through a LEFT JOIN.

use std::mem::take;

use super::correlated::{Correlated, Link};
use super::join::{Join, Rows};
use super::lowering::{Lowering, check_order};
use super::query::{
    ColumnId, Definitions, Expr, Operator, Select, Subquery, SubqueryKind, expanding,
};
use crate::parse::error::{PlanResult, refuse};
use crate::plan::aggregation::sum_type;

/// A subquery that has at most one row, as expressions over the outer join.
struct SingleRow {
    /// The conditions under which the row exists.
    conditions: Vec<Expr>,
    columns: Vec<Expr>,
}

impl Lowering<'_> {
    /// Adds the conjuncts of a WHERE or HAVING clause to `join`.
    pub(crate) fn filter(&mut self, join: &mut Join, conditions: Vec<Expr>) -> PlanResult<()> {
        // Conditions without subqueries come first, because they shrink the domains of the others.
        let (later, plain): (Vec<Expr>, Vec<Expr>) = conditions
            .into_iter()
            .partition(|value| value.contains(&Expr::is_subquery));
        for mut condition in plain.into_iter().chain(later) {
            match condition {
                // A filter need not distinguish NULL from false.
                Expr::Subquery(subquery) => condition = self.subquery(join, *subquery, true)?,
                _ => self.join_subqueries(join, &mut condition)?,
            }
            join.add_filter(condition);
        }
        Ok(())
    }

    /// Replaces the subqueries in `value` with columns of steps, and adds those steps to `join`.
    pub(crate) fn join_subqueries(&mut self, join: &mut Join, value: &mut Expr) -> PlanResult<()> {
        if let Expr::Subquery(subquery) = value {
            *value = self.subquery(join, (**subquery).clone(), false)?;
            return Ok(());
        }
        value
            .arguments_mut()
            .iter_mut()
            .try_for_each(|argument| self.join_subqueries(join, argument))
    }

    fn subquery(
        &mut self,
        join: &mut Join,
        subquery: Subquery,
        is_filter: bool,
    ) -> PlanResult<Expr> {
        let Subquery {
            kind,
            mut operands,
            mut select,
        } = subquery;
        for operand in operands.iter_mut() {
            self.join_subqueries(join, operand)?;
        }
        let no = Expr::literal("false");
        let null = Expr::literal("NULL");
        if operands.len() > 1 && !(is_filter && kind == SubqueryKind::Any("=")) {
            return refuse(
                "a comparison of rows with a subquery is incremental only as a conjunct with IN",
            );
        }
        if kind != SubqueryKind::Exists && select.columns.len() != operands.len().max(1) {
            return refuse("a subquery that returns rows as structs is not incremental");
        }
        if select.is_single_group() {
            let SingleRow {
                conditions,
                columns,
            } = self.join_single_group(join, select)?;
            let compare = |operator, (left, right)| {
                Expr::call(
                    Operator::Strict,
                    &format!("$0 {operator} $1"),
                    &[left, right],
                )
            };
            let (value, otherwise) = match kind {
                SubqueryKind::Exists => (Expr::literal("true"), no),
                SubqueryKind::Scalar => (columns[0].clone(), null),
                SubqueryKind::Any(operator) => (
                    Expr::all(
                        operands
                            .iter()
                            .zip(&columns)
                            .map(|pair| compare(operator, pair))
                            .collect(),
                    ),
                    no,
                ),
            };
            return Ok(if conditions.is_empty() {
                value
            } else {
                value.when(&Expr::all(conditions), &otherwise)
            });
        }
        if kind == SubqueryKind::Exists
            && !select.is_distinct
            && select.find(&|value| value.is(Operator::Unnest)).is_empty()
        {
            select.columns.clear();
        }
        let inner = self.correlated(select, join)?;
        let count = Expr::call(Operator::Aggregate, "count(*)", &[]);
        let of_value = |name: &str| {
            Expr::call(
                Operator::Aggregate,
                &format!("{name}($0)"),
                &[&inner.rows.columns[0]],
            )
        };
        let operator = match kind {
            SubqueryKind::Exists => return self.join_exists(join, inner),
            SubqueryKind::Scalar => {
                let values = self.join_aggregates(join, &inner, &[count, of_value("min")])?;
                let checked = "CASE WHEN $0 > 1 THEN error('a scalar subquery has returned more than one row') ELSE $1 END";
                return Ok(Expr::call(
                    Operator::Other,
                    checked,
                    &[&values[0], &values[1]],
                ));
            }
            SubqueryKind::Any(operator) => operator,
        };
        let is_true = match operator {
            "=" => self.join_equal_rows(join, inner.clone(), &operands)?,
            _ if operands[0].contains(&|value| value.is(Operator::Collate)) => {
                return refuse("ANY and ALL with COLLATE are not incremental");
            }
            _ => {
                let extremes = [("min", '>'), ("max", '<')]
                    .into_iter()
                    .filter(|(_, sign)| operator.contains(*sign));
                let extremes = self.join_aggregates(
                    join,
                    &inner,
                    &extremes.map(|(name, _)| of_value(name)).collect::<Vec<_>>(),
                )?;
                let compare = |extreme| {
                    Expr::call(
                        Operator::Strict,
                        &format!("$0 {operator} $1"),
                        &[&operands[0], extreme],
                    )
                };
                let either = |left: Expr, right: Expr| {
                    Expr::call(Operator::Other, "$0 OR $1", &[&left, &right])
                };
                extremes.iter().map(compare).reduce(either).unwrap_or(no)
            }
        };
        if is_filter {
            return Ok(is_true);
        }
        // The result is NULL if no row matches and some comparison involves NULL.
        let has_null = Expr::call(Operator::Other, "$0 > $1", &[&count, &of_value("count")]);
        let facts = self.join_aggregates(
            join,
            &inner,
            &[Expr::call(Operator::Other, "$0 > 0", &[&count]), has_null],
        )?;
        let result = "CASE WHEN $0 THEN true WHEN $1 AND $2 IS NULL OR $3 THEN NULL ELSE false END";
        Ok(Expr::call(
            Operator::Other,
            result,
            &[&is_true, &facts[0], &operands[0], &facts[1]],
        ))
    }

    /// Adds a subquery in FROM to `join`, whose columns it may read. Returns its columns.
    pub(crate) fn join_lateral(
        &mut self,
        join: &mut Join,
        mut select: Select,
    ) -> PlanResult<Vec<Expr>> {
        if select.is_single_group() && !select.outer_columns().is_empty() {
            let SingleRow {
                conditions,
                columns,
            } = self.join_single_group(join, select)?;
            for condition in conditions {
                join.add_filter(condition);
            }
            return Ok(columns);
        }
        let Correlated { rows, links } = self.correlated(select, join)?;
        join.append(rows.join);
        for link in links.iter() {
            join.add_filter(link.condition());
        }
        Ok(rows.columns)
    }

    /// Lowers a correlated subquery on the right of a LEFT JOIN.
    pub(crate) fn rows_of(&mut self, mut select: Select, outer: &Join) -> PlanResult<Correlated> {
        if !select.is_single_group() {
            return self.correlated(select, outer);
        }
        // Such a subquery has a row for each value of its domain, also without matching rows.
        let mut join = Join::default();
        let outer_columns = select.outer_columns();
        let links = self.join_domain(&mut join, &mut select, outer, &outer_columns)?;
        let links = links
            .into_iter()
            .map(|link| Link {
                is_null_safe: true,
                ..link
            })
            .collect();
        let columns = self.join_lateral(&mut join, select)?;
        Ok(Correlated {
            rows: Rows { join, columns },
            links,
        })
    }

    /// Joins an aggregation without GROUP BY. Its select list is evaluated in the outer query,
    /// because an outer row without matching rows still has a result.
    fn join_single_group(&mut self, join: &mut Join, mut select: Select) -> PlanResult<SingleRow> {
        let calls = select.find(&|value| value.is(Operator::Aggregate));
        let relations = select.relations.clone();
        let input = take(&mut select.input);
        let filter = take(&mut select.filter);
        let mut arguments = Select {
            relations,
            input,
            filter,
            columns: calls.clone(),
            ..Select::default()
        };
        let (mut inner, links) = self.filtered_input(&mut arguments, join)?;
        check_order(&inner, &mut arguments)?;
        for call in arguments.columns.iter_mut() {
            self.join_subqueries(&mut inner, call)?;
        }
        let inner = Correlated {
            rows: Rows {
                join: inner,
                columns: Vec::new(),
            },
            links,
        };
        let values = self.join_aggregates(join, &inner, &arguments.columns)?;
        select.replace(&calls, &values);
        for value in select.having.iter_mut().chain(&mut select.columns) {
            self.join_subqueries(join, value)?;
        }
        Ok(SingleRow {
            conditions: select.having,
            columns: select.columns,
        })
    }

    /// Returns the values of `aggregates` over the rows of `inner` that belong to an outer row.
    fn join_aggregates(
        &mut self,
        join: &mut Join,
        inner: &Correlated,
        aggregates: &[Expr],
    ) -> PlanResult<Vec<Expr>> {
        let keys = inner.keys();
        let mut stored = self.aggregate(&inner.rows.join, &keys, aggregates, &[])?;
        let mut values = stored.columns.split_off(keys.len());
        join_step(join, stored, &inner.links);
        for (value, aggregate) in values
            .iter_mut()
            .zip(aggregates)
            .filter(|_| !keys.is_empty())
        {
            // An aggregate that has a value without rows, such as `count`, is never NULL with rows.
            if let Some(empty) = self.steps.empty_value(&inner.rows.join, aggregate)? {
                *value = Expr::call(Operator::Other, "coalesce($0, $1)", &[value, &empty]);
            }
        }
        Ok(values)
    }

    /// Returns the condition that `inner` has a row for an outer row.
    fn join_exists(&mut self, join: &mut Join, inner: Correlated) -> PlanResult<Expr> {
        let keys = inner.keys();
        if keys.is_empty() {
            let has_rows = Expr::call(Operator::Other, "count(*) > 0", &[]);
            return Ok(self.join_aggregates(join, &inner, &[has_rows])?.remove(0));
        }
        // A key that is compared with `=` is not NULL in a matching row.
        let marker = inner.links.iter().position(|link| !link.is_null_safe);
        let is_unique = matches!(&inner.rows.join.sources[..], [only] if only.unique_columns == Some(keys.len())
            && (0..keys.len()).all(|index| keys.contains(&Expr::column(only.id, index))));
        let stored = match marker {
            Some(_) if is_unique => Rows {
                join: inner.rows.join,
                columns: keys,
            },
            Some(_) => self.steps.aggregate(&inner.rows.join, &keys, &[], &[])?,
            None => self
                .steps
                .aggregate(&inner.rows.join, &keys, &[Expr::literal("true")], &[])?,
        };
        let is_matched = stored.columns[marker.unwrap_or(inner.links.len())].is_not_null();
        join_step(join, stored, &inner.links);
        Ok(is_matched)
    }

    /// Returns the condition that `inner` has a row whose columns equal `operands`.
    fn join_equal_rows(
        &mut self,
        join: &mut Join,
        mut inner: Correlated,
        operands: &[Expr],
    ) -> PlanResult<Expr> {
        let filter = operands
            .iter()
            .zip(&inner.rows.columns)
            .map(|(left, right)| left.equals(right))
            .collect();
        let mut select = Select {
            filter,
            ..Select::default()
        };
        let outer_columns: Vec<ColumnId> = operands.iter().flat_map(Expr::columns).collect();
        inner.links.extend(self.decorrelate(
            &mut inner.rows.join,
            &mut select,
            join,
            &outer_columns,
        )?);
        self.filter(&mut inner.rows.join, select.filter)?;
        self.join_exists(join, inner)
    }

    /// Removes `outer_columns` from `select`, whose FROM clause is `join`, and returns the links
    /// that replace them.
    pub(crate) fn decorrelate(
        &mut self,
        join: &mut Join,
        select: &mut Select,
        outer: &Join,
        outer_columns: &[ColumnId],
    ) -> PlanResult<Vec<Link>> {
        if outer_columns.is_empty() {
            return Ok(Vec::new());
        }
        let mut both = outer.clone();
        both.append(join.clone());
        let mut rest = select.clone();
        let mut links = Vec::new();
        for condition in take(&mut rest.filter) {
            match self.link(&condition, &both, outer_columns)? {
                Some(link) => links.push(link),
                None => rest.filter.push(condition),
            }
        }
        if rest
            .read_columns()
            .iter()
            .any(|column| outer_columns.contains(column))
        {
            return self.join_domain(join, select, outer, outer_columns);
        }
        *select = rest;
        Ok(links)
    }

    /// Recognizes an equality between inner columns and the columns of one outer relation, where
    /// different inner values never equal the same outer value.
    fn link(
        &self,
        condition: &Expr,
        both: &Join,
        outer_columns: &[ColumnId],
    ) -> PlanResult<Option<Link>> {
        let is_opaque = |value: &Expr| value.is_subquery() || value.is(Operator::Collate);
        let ([left, right], true) = (
            condition.arguments(),
            condition.is(Operator::Equal) && !condition.contains(&is_opaque),
        ) else {
            return Ok(None);
        };
        let is_link = |(inner, outer): &(&Expr, &Expr)| {
            let inner = inner.columns();
            let outer = outer.columns();
            !inner.is_empty()
                && !outer.is_empty()
                && inner.iter().all(|column| !outer_columns.contains(column))
                && outer.iter().all(|column| {
                    outer_columns.contains(column) && column.relation == outer[0].relation
                })
        };
        let Some((inner, outer)) = [(left, right), (right, left)].into_iter().find(is_link) else {
            return Ok(None);
        };
        let types = self.steps.types(both, &[inner.clone(), outer.clone()])?;
        let is_exact =
            |index: usize| sum_type(&types[index]).is_some() && types[index] != "BOOLEAN";
        let is_injective =
            types[0] == types[1] || (is_exact(1) && (is_exact(0) || types[0] == "DOUBLE"));
        let inner = match is_injective {
            true => inner.clone(),
            false if is_exact(0) && types[1] == "DOUBLE" => inner.clone().cast(&types[1]),
            false => return Ok(None),
        };
        Ok(Some(Link {
            inner,
            outer: outer.clone(),
            is_null_safe: false,
        }))
    }

    /// Adds the domain of `outer_columns` to `join`, and makes `select` read that instead.
    pub(crate) fn join_domain(
        &mut self,
        join: &mut Join,
        select: &mut Select,
        outer: &Join,
        outer_columns: &[ColumnId],
    ) -> PlanResult<Vec<Link>> {
        let keys: Vec<Expr> = outer_columns.iter().copied().map(Expr::Column).collect();
        let domain =
            self.steps
                .aggregate(&outer.without_subqueries(outer_columns), &keys, &[], &[])?;
        let link = |(column, inner): (&ColumnId, &Expr)| Link {
            inner: inner.clone(),
            outer: Expr::Column(*column),
            is_null_safe: !select
                .filter
                .iter()
                .any(|condition| condition.rejects_null(&|other| other == *column)),
        };
        let links = outer_columns
            .iter()
            .zip(&domain.columns)
            .map(link)
            .collect();
        let definitions: Definitions = outer_columns.iter().copied().zip(domain.columns).collect();
        select.rewrite(&mut expanding(&definitions));
        join.append(domain.join);
        Ok(links)
    }
}

/// Joins a step that has at most one row for each key. Its first columns are the keys.
fn join_step(join: &mut Join, step: Rows, links: &[Link]) {
    let on = links.iter().zip(step.columns).map(|(link, inner)| {
        Link {
            inner,
            ..link.clone()
        }
        .condition()
    });
    let on: Vec<Expr> = on.chain(step.join.filter).collect();
    for mut source in step.join.sources {
        source.on = Some(on.clone()).filter(|on| !on.is_empty());
        source.is_subquery = true;
        join.sources.push(source);
    }
}
