//! Plans the steps of one view. A step that occurs twice is planned and stored once.
//!
//! Each method prints a join as SQL, has the [`Planner`] plan it, and returns the step's columns
//! for later clauses to read.

use std::sync::Arc;

use super::join::{Join, JoinInput, Rows};
use super::query::{Expr, Operator, SortKey};
use crate::parse::error::{PlanError, PlanResult, refuse};
use crate::parse::from_item::{Relation, Size};
use crate::parse::functions::is_clock;
use crate::parse::references::tables_in;
use crate::parse::select::{Duplicates, PLACEHOLDER, STORED_COLLATION};
use crate::parse::walk::Tree;
use crate::plan::graph::{Graph, HiddenStep, Projection};
use crate::plan::planner::Planner;
use crate::plan::step_plan::{Class, Cost, RUNS_ON_READ, Shape, StepPlan, substitute_tables};
use maniac_model::sql::{Joined, Name, Sql, literal, sql};

/// Each step costs a few statements in every batch that reaches it.
const MAX_STEPS: usize = 200;

/// The steps that a view may have besides incremental ones. Each level includes the earlier ones.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Freedom {
    /// The view has a refresh interval, which takes the place of such steps.
    None,
    /// An aggregate without GROUP BY may be recomputed from whole tables.
    ScanTables,
    /// A step may depend on the current time. It then runs when the view is read.
    ReadClock,
}

/// The steps that have been planned for a view so far, in dependency order.
pub(crate) struct Steps<'p> {
    pub freedom: Freedom,
    planner: &'p Planner<'p>,
    prefix: &'p str,
    /// The planner's relations, and then one for each step.
    relations: Vec<Relation>,
    list: Vec<HiddenStep>,
    next_relation: usize,
}

impl<'p> Steps<'p> {
    /// `next_relation` is the first relation number that the binder has not used.
    pub(crate) fn new(
        planner: &'p Planner<'p>,
        prefix: &'p str,
        next_relation: usize,
        freedom: Freedom,
    ) -> Steps<'p> {
        Steps {
            freedom,
            planner,
            prefix,
            relations: planner.relations.to_vec(),
            list: Vec::new(),
            next_relation,
        }
    }

    pub(crate) fn table(&self, id: usize, name: &str) -> PlanResult<JoinInput> {
        match self.planner.relation(name) {
            Some(relation) => Ok(JoinInput::new(id, relation)),
            None => refuse(format!("{name} is no table of the mirror")),
        }
    }

    /// Adds the step with this query unless it exists, and returns a new occurrence of it. `size`
    /// bounds its number of rows, and `plan` plans it if it is new.
    fn add(
        &mut self,
        query: Sql,
        size: Size,
        plan: impl FnOnce(&Planner<'_>, &Sql) -> PlanResult<StepPlan>,
    ) -> PlanResult<JoinInput> {
        let index = self
            .list
            .iter()
            .position(|step| step.query == query)
            .unwrap_or(self.list.len());
        if index == MAX_STEPS {
            return refuse(format!(
                "the query needs more than {MAX_STEPS} steps: make views of its parts"
            ));
        }
        if index == self.list.len() {
            let planner = Planner {
                relations: &self.relations,
                ..*self.planner
            };
            // With `Freedom::ReadClock`, a step may depend on the current time. It cannot be
            // stored then, and runs on each read.
            let plan = if self.freedom == Freedom::ReadClock && self.reads_clock(&query)? {
                planner.whole(&query).map(|plan| StepPlan {
                    class: Class::Query,
                    reason: RUNS_ON_READ.to_string(),
                    ..plan
                })
            } else {
                plan(&planner, &query)
            };
            // Drop the error's offset: it points into generated SQL, which the user never wrote.
            let plan = plan.map_err(|error| PlanError {
                offset: None,
                is_final: false,
                ..error
            })?;
            let name = Name::from(format!("{}{}", self.prefix, index + 1));
            self.relations.push(plan.as_relation(&name, size));
            self.list.push(HiddenStep {
                name,
                query,
                plan: Arc::new(plan),
            });
        }

        let id = self.next_relation;
        self.next_relation += 1;
        let relation = self.relations[self.planner.relations.len() + index].clone();
        Ok(JoinInput::new(id, relation))
    }

    /// Returns true if a query depends on the current time, directly or through its inputs.
    fn reads_clock(&self, query: &Sql) -> PlanResult<bool> {
        let tree = self.planner.parser.read(query)?;
        let runs_on_read = |name: &str| {
            self.planner.clock_views.contains(&name)
                || self
                    .list
                    .iter()
                    .any(|step| step.name == name && step.plan.class == Class::Query)
        };
        Ok(tree.expressions().any(is_clock)
            || tables_in(&tree)
                .iter()
                .any(|input| runs_on_read(&input.table)))
    }

    /// Stores the result of a query that reads no table.
    pub(crate) fn constant(&mut self, query: Sql, size: Size) -> PlanResult<JoinInput> {
        self.add(query, size, |planner, query| {
            let reason = "it reads no table".to_string();
            Ok(StepPlan {
                reason,
                // Without inputs, the step is never recomputed, so it gets the lowest cost.
                cost: Cost::Change,
                ..planner.whole(query)?
            })
        })
    }

    /// Gives a join without sources the one row that it stands for.
    pub(crate) fn with_source(&mut self, join: &Join) -> PlanResult<Join> {
        let mut join = join.clone();
        if join.sources.is_empty() {
            join.sources
                .push(self.constant(Sql::new("SELECT true AS c0"), Size::OneRow)?);
        }
        Ok(join)
    }

    /// Stores the union of `parts`, or the rows of a single one.
    pub(crate) fn union(&mut self, parts: &[Rows], duplicates: Duplicates) -> PlanResult<Rows> {
        let mut queries = Vec::new();
        let mut size = Size::Groups;
        for Rows { join, columns } in parts {
            // A table needs a column, so a part without any stores a constant.
            let marker = [Expr::literal("true")];
            let columns: &[Expr] = if columns.is_empty() { &marker } else { columns };
            queries.push(self.with_source(join)?.select(columns)?);
            size = size.max(join.size());
        }

        let is_all = duplicates == Duplicates::Keep;
        let operator = if is_all { " UNION ALL " } else { " UNION " };
        let query = queries.iter().joined(operator);
        // UNION groups its rows to remove duplicates.
        let size = if is_all { size } else { Size::Groups };
        let source = self.add(query, size, |planner, query| planner.step(query))?;
        Ok(source.rows())
    }

    /// Stores `columns` for each row of `join`.
    pub(crate) fn store(&mut self, join: Join, columns: &[Expr]) -> PlanResult<Rows> {
        let columns = columns.to_vec();
        self.union(&[Rows { join, columns }], Duplicates::Keep)
    }

    /// Stores a row for each group: the keys, and then `values`.
    pub(crate) fn aggregate(
        &mut self,
        join: &Join,
        keys: &[Expr],
        values: &[Expr],
        having: &[Expr],
    ) -> PlanResult<Rows> {
        let join = self.with_source(join)?;
        let mut columns = [keys, values].concat();
        if columns.is_empty() {
            // A table needs a column.
            columns.push(Expr::call(Operator::Aggregate, "count(*)", &[]));
        }
        let positions = if keys.is_empty() {
            Sql::new("()")
        } else {
            (1..=keys.len()).joined(", ")
        };
        let query = sql!(
            "{} GROUP BY {positions}{}",
            join.select(&columns)?,
            join.print_conditions("HAVING", having)?
        );

        let size = if keys.is_empty() {
            Size::OneRow
        } else {
            Size::Groups
        };
        let freedom = self.freedom;
        let mut source = self.add(query, size, |planner, query| {
            let plan = planner.step(query)?;
            // `Class::Whole` means that every change recomputes the step. With `Freedom::None`,
            // which is for a view with a refresh interval, all its inputs must then be aggregated.
            if plan.class == Class::Whole && freedom == Freedom::None {
                check_recomputable(&join, &plan.reason)?;
            }
            Ok(plan)
        })?;
        // The leading columns are the keys, which are unique together.
        source.unique_columns = Some(keys.len());
        Ok(source.rows())
    }

    /// Stores `keys` and `values`, which have window functions over partitions within `keys`.
    pub(crate) fn partitions(
        &mut self,
        join: &Join,
        keys: &[Expr],
        values: &[Expr],
        qualify: &[Expr],
    ) -> PlanResult<Rows> {
        let join = self.with_source(join)?;
        let mut columns = [keys, values].concat();
        if columns.is_empty() {
            // A table needs a column.
            columns.push(Expr::literal("true"));
        }
        // Strings that are equal under a collation would be grouped in some statements only.
        if columns
            .iter()
            .any(|value| value.contains(&|value| value.is(Operator::Collate)))
        {
            return refuse(STORED_COLLATION);
        }

        let (class, reason) = match keys {
            [] => (
                Class::Whole,
                "a window function or OFFSET without a partition depends on all rows",
            ),
            _ => (
                Class::Groups,
                "the partitions with changed rows are recomputed",
            ),
        };
        // A step that every change recomputes is allowed only if all its inputs are aggregated.
        if keys.is_empty() {
            check_recomputable(&join, reason)?;
        }

        let clauses = join.print_conditions("QUALIFY", qualify)?;
        let source = self.add(
            sql!("{}{clauses}", join.select(&columns)?),
            join.size(),
            |planner, query| {
                // Plan a query for the keys alone, whose delta names the changed partitions. Its
                // marker column only keeps the select list from being empty, and is removed.
                let key_query = join.select(&[keys, &[Expr::literal("true")]].concat())?;
                let mut changed = planner.step(&key_query)?;
                for joined in changed.joined.iter_mut() {
                    joined.row.truncate(keys.len());
                }
                let shape = Shape::Groups {
                    columns: join.print_all(&columns)?,
                    clauses,
                    keys: (0..keys.len()).collect(),
                };
                // The cost names what the work for a change grows with: all data, or one partition.
                let cost = if keys.is_empty() {
                    Cost::Data
                } else {
                    changed.cost.max(Cost::Group)
                };
                Ok(StepPlan {
                    class,
                    reason: reason.to_string(),
                    cost,
                    joined: changed.joined,
                    shape,
                    ..planner.whole(query)?
                })
            },
        )?;
        Ok(source.rows())
    }

    /// Stores the first `count` rows. Each sort key must be among `columns`. The other columns
    /// break ties, so that the result does not depend on the order of the changes.
    pub(crate) fn top(
        &mut self,
        join: &Join,
        columns: &[Expr],
        order: &[SortKey],
        count: u64,
    ) -> PlanResult<Rows> {
        // A table needs a column, so rows without any store a constant.
        let marker = [Expr::literal("true")];
        let join = self.with_source(join)?;
        let columns = if columns.is_empty() { &marker } else { columns };

        let position = |key: &SortKey| {
            let index = columns.iter().position(|value| *value == key.value)?;
            Some((index, key.options.clone()))
        };
        let keys = order
            .iter()
            .filter_map(position)
            .chain((0..columns.len()).map(|index| (index, Sql::default())));
        let order = keys
            .map(|(index, options)| sql!("{PLACEHOLDER}{index}{options}"))
            .joined(", ");

        let rows = join.select(columns)?;
        let sorted = substitute_tables(&order, &|index| sql!("c{index}"));
        let source = self.add(
            sql!("SELECT * FROM ({rows}) ORDER BY {sorted} LIMIT {count}"),
            Size::Groups,
            |planner, query| {
                let joined = planner.step(&rows)?.joined;
let cost = Cost::Data;
                let reason =
                    format!("it keeps the first {count} rows, and is recomputed if one of them is changed or removed");
                Ok(StepPlan {
                    class: Class::Top,
                    reason,
                    cost,
                    joined,
                    shape: Shape::Top { order, count },
                    ..planner.whole(query)?
                })
            },
        )?;
        Ok(source.rows())
    }

    /// Returns the DuckDB types of expressions.
    pub(crate) fn types(&self, join: &Join, values: &[Expr]) -> PlanResult<Vec<Sql>> {
        let query = sql!(
            "SELECT {} {}",
            join.print_all(values)?.iter().joined(", "),
            join.empty_input()?
        );
        let columns = self
            .planner
            .describe(&query)
            .or_else(|error| refuse(error.summary()))?;
        Ok(columns.into_iter().map(|column| column.data_type).collect())
    }

    /// Returns the value of an aggregate over no rows, or `None` if that is NULL.
    pub(crate) fn empty_value(&self, join: &Join, aggregate: &Expr) -> PlanResult<Option<Expr>> {
        let value = self.planner.executor.value(&sql!(
            "SELECT {}::VARCHAR {}",
            join.print(aggregate)?,
            join.empty_input()?
        ))?;
        let Some(text) = value else {
            return Ok(None);
        };
        let types = self.types(join, std::slice::from_ref(aggregate))?;
        Ok(Some(Expr::literal(literal(&text)).cast(&types[0])))
    }

    /// Makes `rows` a projection of the last step, and returns all steps.
    pub(crate) fn finish(mut self, rows: Rows) -> PlanResult<Graph> {
        let Rows {
            mut join,
            mut columns,
        } = rows;
        let mut order = std::mem::take(&mut join.order);
        order.retain(|key| !key.value.is(Operator::Literal));

        let is_last_step = |source: &JoinInput| {
            self.list
                .last()
                .is_some_and(|step| step.name == source.relation.name)
        };
        // DuckDB prints some lambdas in a syntax that the reader's connection may not allow, so a
        // result with a lambda is stored instead of being computed by the reader.
        let has_lambda = columns
            .iter()
            .chain(order.iter().map(|key| &key.value))
            .any(|value| value.contains(&|value| value.is(Operator::Lambda)));
        let is_projection =
            matches!(&join.sources[..], [only] if is_last_step(only)) && join.filter.is_empty();
        if has_lambda || !is_projection {
            let mut values = Vec::new();
            let results = columns.iter().chain(order.iter().map(|key| &key.value));
            for value in results {
                value.find(&|value| !value.is(Operator::Literal), &mut values);
            }
            let stored = self.store(join, &values)?;
            let results = columns
                .iter_mut()
                .chain(order.iter_mut().map(|key| &mut key.value));
            for value in results {
                value.replace(&values, &stored.columns);
            }
            join = stored.join;
        }

        // Drop the steps after the one that the result reads.
        let JoinInput { id, relation, .. } = &join.sources[0];
        let earlier_steps = self
            .list
            .iter()
            .take_while(|step| step.name != relation.name)
            .count();
        self.list.truncate(earlier_steps + 1);

        let keys = self
            .list
            .last()
            .map_or(Vec::new(), |step| step.plan.delta_keys());
        let position = |index| {
            columns
                .iter()
                .position(|value| *value == Expr::column(*id, index))
        };
        // Readers of the view can use the last step's key only if the view shows all of its
        // columns.
        let projection = Projection {
            key: keys.into_iter().map(position).collect(),
            columns: join.print_all(&columns)?,
            order: join.print_order(&order)?,
        };

        // If the last step is stored, a reader needs none of the steps that run on read.
        let runs_on_read = |step: &HiddenStep| step.plan.class == Class::Query;
        let is_stored = !self.list.last().is_some_and(runs_on_read);
        let (mut on_read, steps): (Vec<_>, _) = self.list.into_iter().partition(runs_on_read);
        if is_stored {
            on_read.clear();
        }
        Ok(Graph {
            steps,
            on_read,
            projection,
            size: relation.size,
        })
    }
}

/// Allows a step to be recomputed on every change only if all its inputs are aggregated.
fn check_recomputable(join: &Join, reason: &str) -> PlanResult<()> {
    match join.size() {
        Size::Table => refuse(format!(
            "every change would recompute the view from whole tables, since {reason}"
        )),
        Size::Groups | Size::OneRow => Ok(()),
    }
}
