//! Lowers a bound query to a join. Projections, filters and joins are merged into the join that
//! reads them. Every other operator ends a step, which the later clauses read like a table.
//!
//! In a [`Correlated`] subquery, the inner sides of the links partition the rows, and the later
//! clauses apply to each partition separately.
//!
//! `define` maps the columns of a relation to expressions, and `expanding` substitutes those.

use std::mem::take;

use super::aggregate_call::{AggregateCall, aggregate};
use super::correlated::{Correlated, Link};
use super::join::{Join, JoinInput, Rows};
use super::pushdown::push_down;
use super::query::{
    ColumnId, Definitions, Expr, Grouping, Input, JoinKind, Limit, Operator, Select, SetOperator,
    define, expanding,
};
use super::steps::{Freedom, Steps};
use super::time_window;
use crate::parse::error::{PlanResult, refuse};
use crate::parse::from_item::{Relation, Size};
use crate::parse::select::{Duplicates, PLACEHOLDER};
use maniac_model::sql::{Joined, Sql, sql};

/// The aggregates that are accepted over sorted rows without an ORDER BY of their own.
const ORDER_INDEPENDENT: [&str; 8] = [
    "count", "sum(", "min(", "max(", "avg(", "median(", "stddev", "bool_",
];

/// *Lowers* queries: rewrites each as steps and a final join. It collects those steps.
pub(crate) struct Lowering<'p> {
    pub steps: Steps<'p>,
}

impl Lowering<'_> {
    /// Lowers a query without outer references.
    pub(crate) fn query(&mut self, select: Select) -> PlanResult<Rows> {
        let correlated = self.correlated(select, &Join::default())?;
        Ok(correlated.rows)
    }

    /// Lowers a query that may read the columns of `outer`.
    pub(crate) fn correlated(
        &mut self,
        mut select: Select,
        outer: &Join,
    ) -> PlanResult<Correlated> {
        let (mut join, links) = self.filtered_input(&mut select, outer)?;
        select.partition = links.iter().map(|link| link.inner.clone()).collect();
        // A step has no order, so this refuses a function that depends on a subquery's ORDER BY.
        check_order(&join, &mut select)?;

        // Apply the other clauses in the order in which SQL evaluates them.
        if let Some(grouping) = select.grouping.take() {
            join = self.group(join, grouping, &mut select)?;
            self.filter(&mut join, take(&mut select.having))?;
        }
        for result in select.results_mut() {
            self.join_subqueries(&mut join, result)?;
        }
        join = self.windows(join, &mut select)?;
        // DISTINCT and `unnest` change the number of rows, so the select list needs a step.
        if select.is_distinct || !select.find(&|value| value.is(Operator::Unnest)).is_empty() {
            join = self.project(join, &mut select)?;
        }
        // A query without ORDER BY inherits the order of its subquery.
        if select.order.is_empty() {
            select.order = take(&mut join.order);
        }
        join = self.limit(join, &mut select)?;
        join.order = select.order;

        // Each step has rewritten the partition keys to its own columns, so link to those.
        let links = links
            .into_iter()
            .zip(select.partition)
            .map(|(link, inner)| Link { inner, ..link })
            .collect();
        Ok(Correlated {
            rows: Rows {
                join,
                columns: select.columns,
            },
            links,
        })
    }

    /// Lowers FROM and WHERE, and rewrites the other clauses to read the resulting join.
    pub(crate) fn filtered_input(
        &mut self,
        select: &mut Select,
        outer: &Join,
    ) -> PlanResult<(Join, Vec<Link>)> {
        // Move filters and projections into the subqueries in FROM, so that their steps store less.
        push_down(select);
        let outer_columns = select.outer_columns();
        let mut join = Join::default();
        let mut links = Vec::new();

        // If FROM itself reads outer columns, their distinct values must be joined before it.
        let from = Select {
            input: select.input.clone(),
            relations: select.relations.clone(),
            ..Select::default()
        };
        if !from.outer_columns().is_empty() {
            links = self.join_domain(&mut join, select, outer, &outer_columns)?;
        }

        let used = select.read_columns();
        let mut definitions = Definitions::new();
        self.join_input(&mut join, take(&mut select.input), &used, &mut definitions)?;
        select.rewrite(&mut expanding(&definitions));

        // Otherwise the outer columns are read only outside FROM, where equalities may become
        // links.
        if links.is_empty() {
            links = self.decorrelate(&mut join, select, outer, &outer_columns)?;
        }
        self.filter(&mut join, take(&mut select.filter))?;
        Ok((join, links))
    }

    /// Adds a FROM item to `join`. `definitions` gets the expressions that its columns stand for.
    /// `used` lists the columns that the query reads.
    fn join_input(
        &mut self,
        join: &mut Join,
        input: Input,
        used: &[ColumnId],
        definitions: &mut Definitions,
    ) -> PlanResult<()> {
        let (id, rows) = match input {
            Input::Nothing => return Ok(()),
            Input::Table { id, name } => (id, self.steps.table(id, &name)?.rows()),
            Input::Constant { id, query } => (id, self.steps.constant(query, Size::Groups)?.rows()),
            // The function needs an earlier source to read, which a side of an outer join lacks on
            // its own.
            Input::Function { .. } if join.sources.is_empty() => {
                return refuse(
                    "an outer join with a table function over a column is not incremental",
                );
            }
            Input::Function {
                id,
                name,
                mut arguments,
                columns,
            } => {
                for argument in arguments.iter_mut() {
                    argument.rewrite(&mut expanding(definitions));
                }
                let relation = Relation {
                    name: name.into(),
                    columns,
                    from: None,
                    size: Size::Table,
                };
                let source = JoinInput {
                    arguments,
                    ..JoinInput::new(id, relation)
                };
                (id, source.rows())
            }
            Input::SetOperation {
                id,
                operator,
                duplicates,
                inputs,
            } => (id, self.set_operation(operator, duplicates, inputs)?),
            Input::Subquery { id, mut select } => {
                select.rewrite(&mut expanding(definitions));
                let mut columns = self.join_lateral(join, *select)?;
                // A literal adapts its type to the expression that reads it, and a column must not.
                self.type_literals(&mut columns)?;
                definitions.extend(define(id, columns));
                return Ok(());
            }
            Input::Join {
                kind: JoinKind::Inner,
                left,
                right,
                mut on,
            } => {
                for side in [left, right] {
                    self.join_input(join, *side, used, definitions)?;
                }
                for condition in on.iter_mut() {
                    condition.rewrite(&mut expanding(definitions));
                }
                return self.filter(join, on);
            }
            Input::Join {
                kind: JoinKind::Left,
                left,
                right,
                on,
            } => {
                self.join_input(join, *left, used, definitions)?;
                return self.left_join(join, *right, on, used, definitions);
            }
            Input::Join {
                kind: JoinKind::Full,
                left,
                right,
                on,
            } => {
                let (columns, rows) = self.full_join([*left, *right], on, used)?;
                definitions.extend(columns.into_iter().zip(rows.columns));
                join.append(rows.join);
                return Ok(());
            }
        };
        definitions.extend(define(id, rows.columns));
        join.append(rows.join);
        Ok(())
    }

    /// Casts the literals that a subquery returns, because a literal adapts its type to the
    /// expression that reads it, and a column does not.
    fn type_literals(&self, columns: &mut [Expr]) -> PlanResult<()> {
        // With a predicate that accepts no column, `is_null_with` holds only for the literal NULL,
        // which is left as it is.
        for value in columns
            .iter_mut()
            .filter(|value| value.is(Operator::Literal) && !value.is_null_with(&|_| false))
        {
            let types = self
                .steps
                .types(&Join::default(), std::slice::from_ref(value))?;
            *value = value.clone().cast(&types[0]);
        }
        Ok(())
    }

    /// Lowers one side of an outer join. Returns the columns that the query uses, and their values.
    fn join_side(
        &mut self,
        input: Input,
        used: &[ColumnId],
        outer: &Join,
    ) -> PlanResult<(Vec<ColumnId>, Correlated)> {
        let mut join = Join::default();
        let mut links = Vec::new();
        let mut definitions = Definitions::new();
        match input {
            Input::Subquery { id, select } if !select.outer_columns().is_empty() => {
                let mut correlated = self.rows_of(*select, outer)?;
                self.type_literals(&mut correlated.rows.columns)?;
                definitions.extend(define(id, correlated.rows.columns));
                join = correlated.rows.join;
                links = correlated.links;
            }
            input => self.join_input(&mut join, input, used, &mut definitions)?,
        }
        let (ids, columns) = definitions
            .into_iter()
            .filter(|(column, _)| used.contains(column))
            .unzip();
        let rows = Rows { join, columns };
        Ok((ids, Correlated { rows, links }))
    }

    /// Adds `LEFT JOIN right ON on` to `join`.
    fn left_join(
        &mut self,
        join: &mut Join,
        mut right: Input,
        mut on: Vec<Expr>,
        used: &[ColumnId],
        definitions: &mut Definitions,
    ) -> PlanResult<()> {
        // A left side without any table needs a stored row to which the right side can be joined.
        *join = self.steps.with_source(join)?;
        right.rewrite(&mut expanding(definitions));
        let (ids, side) = self.join_side(right, used, join)?;
        let Correlated {
            mut rows,
            mut links,
        } = side;

        // The delta rules need a single relation, whose columns are NULL where it has no match.
        // Store any other right side as a step, together with the keys of its links.
        let is_single_nullable_relation = rows.join.sources.len() == 1
            && rows
                .columns
                .iter()
                .all(|value| value.is_null_with(&|_| true));
        if !is_single_nullable_relation {
            rows.columns
                .extend(links.iter().map(|link| link.inner.clone()));
            rows = self.steps.store(rows.join, &rows.columns)?;
            for (link, inner) in links.iter_mut().zip(&rows.columns[ids.len()..]) {
                link.inner = inner.clone();
            }
        }

        definitions.extend(ids.into_iter().zip(rows.columns));
        for condition in on.iter_mut() {
            condition.rewrite(&mut expanding(definitions));
        }
        on.extend(links.iter().map(Link::condition).chain(rows.join.filter));
        let mut source = rows.join.sources.remove(0);
        source.on = Some(on);
        // Unlike the step of a subquery in an expression, this source may duplicate rows.
        source.is_subquery = false;
        join.sources.push(source);
        Ok(())
    }

    /// Computes a FULL JOIN as a LEFT JOIN, and the rows on the right that it lacks.
    fn full_join(
        &mut self,
        sides: [Input; 2],
        mut on: Vec<Expr>,
        used: &[ColumnId],
    ) -> PlanResult<(Vec<ColumnId>, Rows)> {
        // Store each side with a marker column, which is NULL where the side has no match.
        let mut ids = Vec::new();
        let mut columns = Vec::new();
        let mut stored = Vec::new();
        let mut markers = Vec::new();
        for side in sides {
            let (side_ids, Correlated { mut rows, .. }) =
                self.join_side(side, used, &Join::default())?;
            rows.columns.push(Expr::literal("true"));
            let mut rows = self.steps.store(rows.join, &rows.columns)?;
            markers.extend(rows.columns.pop());
            ids.extend(side_ids);
            columns.extend(rows.columns);
            stored.extend(rows.join.sources);
        }
        let definitions = ids.iter().copied().zip(columns.iter().cloned()).collect();
        for condition in on.iter_mut() {
            condition.rewrite(&mut expanding(&definitions));
        }

        let left_join_from = |left_side: usize, filter: Vec<Expr>| {
            let mut sources = vec![stored[left_side].clone(), stored[1 - left_side].clone()];
            sources[1].on = Some(on.clone());
            Rows {
                join: Join {
                    sources,
                    filter,
                    order: Vec::new(),
                },
                columns: columns.clone(),
            }
        };
        let is_unmatched = Expr::call(Operator::Other, "$0 IS NULL", &[&markers[0]]);
        let parts = [
            left_join_from(0, Vec::new()),
            left_join_from(1, vec![is_unmatched]),
        ];
        let rows = self.steps.union(&parts, Duplicates::Keep)?;
        Ok((ids, rows))
    }

    /// Computes INTERSECT and EXCEPT from the number of copies of each row on each side.
    fn set_operation(
        &mut self,
        operator: SetOperator,
        duplicates: Duplicates,
        inputs: Vec<Select>,
    ) -> PlanResult<Rows> {
        let parts = inputs
            .into_iter()
            .map(|select| self.query(select))
            .collect::<PlanResult<Vec<Rows>>>()?;
        // `$0` is a marker that is NULL in the rows of the right side, so `count($0)` is the number
        // of copies on the left.
        let copies = match (operator, duplicates) {
            (SetOperator::Union, _) => return self.steps.union(&parts, duplicates),
            (SetOperator::Intersect, _) => "least(count($0), count(*) - count($0))",
            (SetOperator::Except, Duplicates::Keep) => "2 * count($0) - count(*)",
            (SetOperator::Except, Duplicates::Remove) => "CAST(count($0) = count(*) AS BIGINT)",
        };

        let mut parts = parts.into_iter();
        let Some(mut left) = parts.next() else {
            return refuse("a set operation has no operands");
        };
        for mut right in parts {
            left.columns.push(Expr::literal("true"));
            right.columns.push(Expr::literal("NULL"));
            // Put both sides into one UNION ALL, and group that by all columns but the marker.
            let mut both = self.steps.union(&[left, right], Duplicates::Keep)?;
            let is_left = both.columns.split_off(both.columns.len() - 1);
            let copies = Expr::call(Operator::Other, copies, &[&is_left[0]]);
            let having = Expr::call(Operator::Strict, "$0 > 0", &[&copies]);
            let aggregates = if duplicates == Duplicates::Keep {
                vec![copies]
            } else {
                Vec::new()
            };
            left = self
                .steps
                .aggregate(&both.join, &both.columns, &aggregates, &[having])?;

            // With ALL, repeat each row as many times as it has copies.
            if duplicates == Duplicates::Keep
                && let Some(copies) = left.columns.last_mut()
            {
                *copies = Expr::call(Operator::Unnest, "unnest(range($0))", &[copies]);
                left = self.steps.store(left.join, &left.columns)?;
                left.columns.pop();
            }
        }
        Ok(left)
    }

    /// Computes the groups of each grouping set, and rewrites the later clauses to read them.
    fn group(
        &mut self,
        mut join: Join,
        Grouping { id, mut keys, sets }: Grouping,
        select: &mut Select,
    ) -> PlanResult<Join> {
        let calls = select.find(&|value| value.is(Operator::Aggregate));
        let groupings = select.find(&|value| value.is(Operator::Grouping));
        let mut aggregates = calls.clone();
        for value in keys.iter_mut().chain(&mut aggregates) {
            self.join_subqueries(&mut join, value)?;
        }
        let partition = select.partition.clone();
        // A grouping set without keys has a row even without input, which a step that is grouped by
        // the partition keys would lack.
        if !partition.is_empty() && sets.iter().any(Vec::is_empty) {
            return refuse(
                "a correlated total with a window function, OFFSET or grouping sets is not incremental",
            );
        }

        // With a single grouping set that has keys, the step itself applies the conditions of
        // HAVING, except those that need a later step.
        let mut having = Vec::new();
        if matches!(&sets[..], [only] if !only.is_empty()) {
            let is_later = |value: &Expr| {
                value.is_subquery() || value.is(Operator::Grouping) || value.is(Operator::Clock)
            };
            (select.having, having) = take(&mut select.having)
                .into_iter()
                .partition(|value| value.contains(&is_later));
            for value in having.iter_mut() {
                value.rewrite(&mut expanding(&define(id, keys.clone()).collect()))
            }
        }

        // Each grouping set yields the same columns: the partition keys, all group keys (NULL if
        // the set lacks them), the GROUPING calls, and the aggregates.
        let mut parts = Vec::new();
        for set in &sets {
            let step_keys: Vec<Expr> = partition
                .iter()
                .chain(set.iter().map(|index| &keys[*index]))
                .cloned()
                .collect();
            let Rows { join, mut columns } =
                self.aggregate(&join, &step_keys, &aggregates, &having)?;
            let values = columns.split_off(step_keys.len());
            let set_keys = columns.split_off(partition.len());
            let key = |index| {
                set.iter()
                    .position(|member| *member == index)
                    .map(|position| set_keys[position].clone())
            };
            columns
                .extend((0..keys.len()).map(|index| key(index).unwrap_or(Expr::literal("NULL"))));
            for call in &groupings {
                columns.push(grouping_bits(call, id, set)?);
            }
            // A step without keys and aggregates still has a column. Leave it out.
            columns.extend(values.into_iter().take(aggregates.len()));
            parts.push(Rows { join, columns });
        }
        let Rows { join, mut columns } = if parts.len() == 1 {
            parts.remove(0)
        } else {
            self.steps.union(&parts, Duplicates::Keep)?
        };

        // Rewrite the later clauses to read these columns.
        let values = columns.split_off(partition.len() + keys.len());
        let mut definitions: Definitions = define(id, columns.split_off(partition.len())).collect();
        select.partition.clear();
        select.replace(&[groupings, calls].concat(), &values);
        for (before, after) in partition.iter().zip(&columns) {
            if let Expr::Column(column) = before {
                definitions.insert(*column, after.clone());
            }
        }
        select.rewrite(&mut expanding(&definitions));
        select.partition = columns;
        Ok(join)
    }

    /// Returns `keys` and then `aggregates` for each group. Without keys, a DISTINCT aggregate gets
    /// a step for its distinct values, because recomputing its one group would read the table.
    pub(crate) fn aggregate(
        &mut self,
        join: &Join,
        keys: &[Expr],
        aggregates: &[Expr],
        having: &[Expr],
    ) -> PlanResult<Rows> {
        // An aggregation over a window of time is stored by day, and completed when it is read.
        if let Some(rows) = time_window::split(&mut self.steps, join, keys, aggregates, having)? {
            return Ok(rows);
        }

        let as_distinct = |call| AggregateCall::of(call).filter(|call| call.is_distinct);
        let others: Vec<Expr> = aggregates
            .iter()
            .filter(|call| as_distinct(*call).is_none())
            .cloned()
            .collect();
        let is_recomputed =
            |call: &Expr| AggregateCall::of(call).is_none_or(|call| call.kind().is_none());
        // The extra steps save nothing if another aggregate or the clock forces a scan.
        // `Freedom::None` allows no step that scans whole tables for each change.
        let scans_anyway = (self.steps.freedom != Freedom::None
            && others.iter().any(is_recomputed))
            || join.filter.iter().any(Expr::reads_clock);
        if !keys.is_empty() || others.len() == aggregates.len() || scans_anyway {
            return self.steps.aggregate(join, keys, aggregates, having);
        }

        // Each of the following steps has one row, so their cross product has all the results.
        let mut result = Rows {
            join: Join::default(),
            columns: aggregates.to_vec(),
        };
        let mut add = |calls: &[Expr], rows: Rows| {
            for value in result.columns.iter_mut() {
                value.replace(calls, &rows.columns);
            }
            result.join.append(rows.join);
        };
        if !others.is_empty() {
            add(&others, self.steps.aggregate(join, &[], &others, &[])?);
        }
        for call in aggregates {
            let Some(AggregateCall {
                name,
                value,
                filter,
                ..
            }) = as_distinct(call)
            else {
                continue;
            };
            let mut join = join.clone();
            join.filter.extend(filter.cloned());
            let values = self
                .steps
                .aggregate(&join, value.cloned().as_slice(), &[], &[])?;
            let plain = aggregate(name, values.columns.first(), None);
            add(
                std::slice::from_ref(call),
                self.steps.aggregate(&values.join, &[], &[plain], &[])?,
            );
        }
        Ok(result)
    }

    /// Computes the window functions, with one step for those that share their partition keys.
    fn windows(&mut self, mut join: Join, select: &mut Select) -> PlanResult<Join> {
        while let Some(keys) = select
            .find(&Expr::is_window)
            .iter()
            .map(partition_keys)
            .min_by_key(Vec::len)
        {
            if !select.partition.is_empty() {
                return refuse("a window function in a correlated subquery is not incremental");
            }

            // A step with the fewest keys also computes each function whose partitions lie within
            // them.
            let is_due = |value: &Expr| {
                value.is_window() && keys.iter().all(|key| partition_keys(value).contains(key))
            };
            // QUALIFY may read any of the functions, so only the last step applies it.
            let is_last = select
                .find(&|value| value.is_window() && !is_due(value))
                .is_empty();
            let qualify = if is_last {
                take(&mut select.qualify)
            } else {
                Vec::new()
            };
            let stores_results =
                is_last && select.find(&|value| value.is(Operator::Unnest)).is_empty();
            // The last step stores the final values. An earlier one stores its functions, and the
            // columns that later steps need.
            let mut values = if stores_results {
                select.stored_values()
            } else {
                select.find(&|value| is_due(value) || matches!(value, Expr::Column(_)))
            };

            values.retain(|value| !keys.contains(value));
            let stored = self.steps.partitions(&join, &keys, &values, &qualify)?;
            select.replace(&[keys, values].concat(), &stored.columns);
            join = stored.join;
        }
        // If no step has taken QUALIFY, it is an ordinary filter.
        for condition in take(&mut select.qualify) {
            join.add_filter(condition);
        }
        Ok(join)
    }

    /// Stores the select list, which expands `unnest`, and then applies DISTINCT.
    fn project(&mut self, mut join: Join, select: &mut Select) -> PlanResult<Join> {
        if !select.find(&|value| value.is(Operator::Unnest)).is_empty() {
            let values = select.stored_values();
            let stored = self.steps.store(join, &values)?;
            select.replace(&values, &stored.columns);
            join = stored.join;
        }
        if select.is_distinct {
            // The sort keys may read only the selected values, so keep them out of the group keys.
            let order = take(&mut select.order);
            let mut keys = select.stored_values();
            if keys.is_empty() {
                // Without keys, the step would have a row even if its input is empty.
                keys.push(Expr::literal("true"));
            }
            let stored = self.steps.aggregate(&join, &keys, &[], &[])?;
            select.order = order;
            select.replace(&keys, &stored.columns);
            join = stored.join;
        }
        Ok(join)
    }

    /// Applies DISTINCT ON, LIMIT and OFFSET.
    fn limit(&mut self, mut join: Join, select: &mut Select) -> PlanResult<Join> {
        if !select.distinct_on.is_empty() {
            let keys = [select.partition.clone(), take(&mut select.distinct_on)].concat();
            let first_row = Limit {
                count: Some(1),
                offset: 0,
            };
            join = self.first_rows(&join, select, &keys, first_row)?;
        }

        let limit = select.limit;
        let Limit { count, offset } = limit;
        // Keep the first rows including those that OFFSET skips, which the step below removes.
        if select.partition.is_empty()
            && let Some(count) = count
        {
            let values = select.stored_values();
            let stored =
                self.steps
                    .top(&join, &values, &select.order, count.saturating_add(offset))?;
            select.replace(&values, &stored.columns);
            join = stored.join;
        }
        // An offset, or a limit for each outer row, needs the rows to be numbered.
        if offset > 0 || (count.is_some() && !select.partition.is_empty()) {
            join = self.first_rows(&join, select, &select.partition.clone(), limit)?;
        }
        Ok(join)
    }

    /// Applies `limit` to each partition. All stored values break ties.
    fn first_rows(
        &mut self,
        join: &Join,
        select: &mut Select,
        keys: &[Expr],
        limit: Limit,
    ) -> PlanResult<Join> {
        // A literal is the same in all rows, so it divides no partition.
        let keys: Vec<Expr> = keys
            .iter()
            .filter(|key| !key.is(Operator::Literal))
            .cloned()
            .collect();
        let mut values = select.stored_values();
        values.retain(|value| !keys.contains(value));

        // The arguments of the condition are the partition keys, and then the sort keys.
        let sort_keys = select
            .order
            .iter()
            .map(|key| (&key.value, key.options.clone()));
        let mut arguments = keys.clone();
        let mut order = Vec::new();
        for (value, options) in sort_keys.chain(values.iter().map(|value| (value, Sql::default())))
        {
            order.push(sql!("{PLACEHOLDER}{}{options}", arguments.len()));
            arguments.push(value.clone());
        }

        let clause = |keyword: &'static str, list: Sql| {
            if list.is_empty() {
                list
            } else {
                sql!(" {keyword} {list}")
            }
        };
        let template = sql!(
            "row_number() OVER ({}{}) BETWEEN {} AND {}",
            clause(
                "PARTITION BY",
                (0..keys.len())
                    .map(|index| sql!("{PLACEHOLDER}{index}"))
                    .joined(", ")
            ),
            clause("ORDER BY", order.iter().joined(", ")),
            limit.offset + 1,
            limit
                .count
                .map_or(u64::MAX, |count| count.saturating_add(limit.offset))
        );
        let is_kept = Expr::Call {
            operator: Operator::Other,
            template,
            arguments,
        };
        let stored = self.steps.partitions(join, &keys, &values, &[is_kept])?;
        select.replace(&[keys, values].concat(), &stored.columns);
        Ok(stored.join)
    }
}

/// Refuses a function that would depend on the ORDER BY of a subquery, since a step has no order.
pub(crate) fn check_order(join: &Join, select: &mut Select) -> PlanResult<()> {
    let depends_on_order = |value: &Expr| match value {
        Expr::Call {
            operator: Operator::Aggregate | Operator::Window { .. },
            template,
            ..
        } => {
            let is_independent = ORDER_INDEPENDENT
                .iter()
                .any(|name| template.starts_with(name));
            // A function with its own ORDER BY is safe. A ROWS frame depends on the order with any
            // aggregate.
            !template.contains("ORDER BY") && (!is_independent || template.contains("ROWS "))
        }
        _ => false,
    };
    if !join.order.is_empty() && !select.find(&depends_on_order).is_empty() {
        return refuse(
            "a function that relies on the ORDER BY of a subquery is not incremental: give it its own",
        );
    }
    Ok(())
}

/// Returns the PARTITION BY keys of a window function, without constants.
fn partition_keys(window: &Expr) -> Vec<Expr> {
    let Expr::Call {
        operator: Operator::Window { partitions },
        arguments,
        ..
    } = window
    else {
        return Vec::new();
    };
    arguments[..*partitions]
        .iter()
        .filter(|key| !key.columns().is_empty())
        .cloned()
        .collect()
}

/// Evaluates `GROUPING(a, b, ...)` for a grouping set: one bit for each key that the set lacks.
fn grouping_bits(call: &Expr, id: usize, set: &[usize]) -> PlanResult<Expr> {
    let mut bits = 0_u64;
    for argument in call.arguments() {
        match argument {
            Expr::Column(key) if key.relation == id => {
                bits = bits << 1 | u64::from(!set.contains(&key.index))
            }
            _ => return refuse("GROUPING of a constant is not incremental"),
        }
    }
    Ok(Expr::literal(sql!("{bits}")).cast(&Sql::new("BIGINT")))
}
