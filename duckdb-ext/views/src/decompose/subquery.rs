//! Turns subqueries into joins.
//!
//! A correlated subquery is computed for all values of its outer references at once. If it reads
//! them only in equalities, the other side of each equality becomes a key. Otherwise it is joined
//! with its *domain*, the distinct values of those references, which become the keys (Neumann and
//! Kemper, "Unnesting Arbitrary Queries", 2015). A step then reduces it to one row for each key,
//! and the outer query reads that step through a LEFT JOIN.
//!
//! An aggregation without GROUP BY needs care, because its single group has a row even without
//! input. In a call's text, `$0`, `$1`, ... stand for its arguments.

use std::mem::take;

use super::correlated::{Correlated, Link};
use super::join::{Join, Rows};
use super::lowering::{Lowering, check_order};
use super::query::{
    ColumnId, Definitions, Expr, Operator, Select, Subquery, SubqueryKind, expanding,
};
use crate::parse::error::{PlanResult, refuse};
use crate::plan::aggregation::sum_type;
use maniac_model::sql::Sql;

/// A subquery that has at most one row, as expressions over the outer join.
struct SingleRow {
    /// The conditions under which the row exists.
    conditions: Vec<Expr>,
    columns: Vec<Expr>,
}

/// How the outer query uses the value of a subquery.
#[derive(Clone, Copy, PartialEq)]
enum SubqueryUse {
    /// As a conjunct of WHERE or HAVING, which need not distinguish NULL from false.
    Filter,
    /// In any other position.
    Value,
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
                Expr::Subquery(subquery) => {
                    condition = self.subquery(join, *subquery, SubqueryUse::Filter)?;
                }
                _ => self.join_subqueries(join, &mut condition)?,
            }
            join.add_filter(condition);
        }
        Ok(())
    }

    /// Replaces the subqueries in `value` with columns of steps, and adds those steps to `join`.
    pub(crate) fn join_subqueries(&mut self, join: &mut Join, value: &mut Expr) -> PlanResult<()> {
        if let Expr::Subquery(subquery) = value {
            *value = self.subquery(join, (**subquery).clone(), SubqueryUse::Value)?;
            return Ok(());
        }
        for argument in value.arguments_mut() {
            self.join_subqueries(join, argument)?;
        }
        Ok(())
    }

    /// Adds the steps of one subquery to `join`, and returns the expression that replaces it.
    fn subquery(
        &mut self,
        join: &mut Join,
        subquery: Subquery,
        usage: SubqueryUse,
    ) -> PlanResult<Expr> {
        let Subquery {
            kind,
            mut operands,
            mut select,
        } = subquery;
        for operand in operands.iter_mut() {
            self.join_subqueries(join, operand)?;
        }

        if operands.len() > 1 && !(usage == SubqueryUse::Filter && kind == SubqueryKind::Any("=")) {
            return refuse(
                "a comparison of rows with a subquery is incremental only as a conjunct with IN",
            );
        }
        if kind != SubqueryKind::Exists && select.columns.len() != operands.len().max(1) {
            return refuse("a subquery that returns rows as structs is not incremental");
        }

        if select.is_single_group() {
            let row = self.join_single_group(join, select)?;
            return Ok(row.subquery_value(kind, &operands));
        }

        // EXISTS ignores the select list, unless that affects the number of rows.
        if kind == SubqueryKind::Exists
            && !select.is_distinct
            && select.find(&|value| value.is(Operator::Unnest)).is_empty()
        {
            select.columns.clear();
        }
        let inner = self.correlated(select, join)?;
        match kind {
            SubqueryKind::Exists => self.join_exists(join, inner),
            SubqueryKind::Scalar => self.join_scalar(join, &inner),
            SubqueryKind::Any(operator) => {
                let is_true = self.join_any(join, &inner, operator, &operands)?;
                // A filter treats NULL as false. Only a value has to distinguish the two.
                match usage {
                    SubqueryUse::Filter => Ok(is_true),
                    SubqueryUse::Value => self.any_or_null(join, &inner, &is_true, &operands[0]),
                }
            }
        }
    }

    /// Returns the value of the single row of `inner`. It raises an error if there are more rows.
    fn join_scalar(&mut self, join: &mut Join, inner: &Correlated) -> PlanResult<Expr> {
        // With one row, the minimum is that row's value.
        let aggregates = [count_rows(), aggregate_first_column("min", inner)];
        let values = self.join_aggregates(join, inner, &aggregates)?;
        let checked = "CASE WHEN $0 > 1 THEN error('a scalar subquery has returned more than one row') ELSE $1 END";
        Ok(Expr::call(
            Operator::Other,
            checked,
            &[&values[0], &values[1]],
        ))
    }

    /// Returns a condition that is true exactly if `operands operator ANY (inner)` is true.
    fn join_any(
        &mut self,
        join: &mut Join,
        inner: &Correlated,
        operator: &str,
        operands: &[Expr],
    ) -> PlanResult<Expr> {
        if operator == "=" {
            return self.join_equal_rows(join, inner.clone(), operands);
        }
        if operands[0].contains(&|value| value.is(Operator::Collate)) {
            return refuse("ANY and ALL with COLLATE are not incremental");
        }

        // A value is greater than some row if it is greater than the minimum, and less than some
        // row if it is less than the maximum. `<>` needs both.
        let mut aggregates = Vec::new();
        if operator.contains('>') {
            aggregates.push(aggregate_first_column("min", inner));
        }
        if operator.contains('<') {
            aggregates.push(aggregate_first_column("max", inner));
        }
        let extremes = self.join_aggregates(join, inner, &aggregates)?;

        let either =
            |left: Expr, right: Expr| Expr::call(Operator::Other, "$0 OR $1", &[&left, &right]);
        let is_true = extremes
            .iter()
            .map(|extreme| compare(&operands[0], operator, extreme))
            .reduce(either);
        Ok(is_true.unwrap_or(Expr::literal("false")))
    }

    /// Completes `is_true`, the result of [`Self::join_any`], to the three-valued result of ANY.
    /// That is NULL if no row matches and some comparison involves NULL.
    fn any_or_null(
        &mut self,
        join: &mut Join,
        inner: &Correlated,
        is_true: &Expr,
        operand: &Expr,
    ) -> PlanResult<Expr> {
        let rows = count_rows();
        let values = aggregate_first_column("count", inner);
        let has_rows = Expr::call(Operator::Other, "$0 > 0", &[&rows]);
        let has_null = Expr::call(Operator::Other, "$0 > $1", &[&rows, &values]);
        let facts = self.join_aggregates(join, inner, &[has_rows, has_null])?;

        // The result is NULL if there are rows and the operand is NULL, or if one of the values is.
        let result = "CASE WHEN $0 THEN true WHEN $1 AND $2 IS NULL OR $3 THEN NULL ELSE false END";
        Ok(Expr::call(
            Operator::Other,
            result,
            &[is_true, &facts[0], operand, &facts[1]],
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
        // Such a subquery has a row even without matching rows, so compute it for each value of its
        // domain.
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
        // Lower FROM and WHERE with the aggregate calls as the select list.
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

        // Compute the aggregates for each outer row, and let the later clauses read them.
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
        // Without keys, the step has exactly one row, which every outer row gets.
        if keys.is_empty() {
            return Ok(values);
        }

        // An outer row without a group gets NULL from the LEFT JOIN. An aggregate that has a value
        // without rows, such as `count`, is never NULL with rows, so `coalesce` can restore it.
        for (value, aggregate) in values.iter_mut().zip(aggregates) {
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

        // A key that is compared with `=` is not NULL in a matching row, so it can mark a match.
        // Without such a key, the step stores a constant after the keys for that purpose.
        let marker = inner.links.iter().position(|link| !link.is_null_safe);
        // A source that already has one row for each key needs no step that removes duplicates.
        let is_unique = match &inner.rows.join.sources[..] {
            [only] => {
                only.unique_columns == Some(keys.len())
                    && (0..keys.len()).all(|index| keys.contains(&Expr::column(only.id, index)))
            }
            _ => false,
        };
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
        let links = self.decorrelate(&mut inner.rows.join, &mut select, join, &outer_columns)?;
        inner.links.extend(links);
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

        // Try to turn the conditions on outer columns into links.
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

        // If an outer column is still read, discard those links and join the domain instead.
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
        // A subquery or a collation rules out a link.
        let is_opaque = |value: &Expr| value.is_subquery() || value.is(Operator::Collate);
        let [left, right] = condition.arguments() else {
            return Ok(None);
        };
        if !condition.is(Operator::Equal) || condition.contains(&is_opaque) {
            return Ok(None);
        }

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

        // The comparison may cast the inner value. If that cast merges different values, several
        // groups would match one outer row, so group by the cast value or give up.
        let types = self.steps.types(both, &[inner.clone(), outer.clone()])?;
        let inner_type = &types[0];
        let outer_type = &types[1];
        let is_exact = |data_type: &Sql| sum_type(data_type).is_some() && *data_type != "BOOLEAN";
        let is_injective = inner_type == outer_type
            || (is_exact(outer_type) && (is_exact(inner_type) || *inner_type == "DOUBLE"));
        let inner = if is_injective {
            inner.clone()
        } else if is_exact(inner_type) && *outer_type == "DOUBLE" {
            inner.clone().cast(outer_type)
        } else {
            return Ok(None);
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
            // A NULL needs a match only if the subquery's own filter can accept it.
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

impl SingleRow {
    /// Returns the value of a subquery of this kind that has this row.
    fn subquery_value(self, kind: SubqueryKind, operands: &[Expr]) -> Expr {
        let value = match kind {
            SubqueryKind::Exists => Expr::literal("true"),
            SubqueryKind::Scalar => self.columns[0].clone(),
            SubqueryKind::Any(operator) => {
                let comparisons = operands
                    .iter()
                    .zip(&self.columns)
                    .map(|(operand, column)| compare(operand, operator, column));
                Expr::all(comparisons.collect())
            }
        };
        // The conditions are those of HAVING, which may remove the row.
        if self.conditions.is_empty() {
            return value;
        }
        let without_row = match kind {
            SubqueryKind::Scalar => Expr::literal("NULL"),
            SubqueryKind::Exists | SubqueryKind::Any(_) => Expr::literal("false"),
        };
        value.when(&Expr::all(self.conditions), &without_row)
    }
}

fn compare(left: &Expr, operator: &str, right: &Expr) -> Expr {
    Expr::call(
        Operator::Strict,
        &format!("$0 {operator} $1"),
        &[left, right],
    )
}

fn count_rows() -> Expr {
    Expr::call(Operator::Aggregate, "count(*)", &[])
}

/// Returns the call of the aggregate `name` on the first column of a subquery.
fn aggregate_first_column(name: &str, subquery: &Correlated) -> Expr {
    Expr::call(
        Operator::Aggregate,
        &format!("{name}($0)"),
        &[&subquery.rows.columns[0]],
    )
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
        // A step without keys always has its one row, so a cross join is enough.
        source.on = if on.is_empty() {
            None
        } else {
            Some(on.clone())
        };
        source.is_subquery = true;
        join.sources.push(source);
    }
}
