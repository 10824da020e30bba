//! Plans a query as a single step.

use serde_json::Value as Json;

use super::aggregation::{Aggregate, Aggregation};
use super::calls::Calls;
use super::column::{Column, null_row};
use super::split::split;
use super::step_plan::{Class, Cost, JoinedRows, Shape, StepPlan, substitute_tables};
use crate::parse::error::{PlanError, PlanResult};
use crate::parse::from_item::Relation;
use crate::parse::functions::Functions;
use crate::parse::parser::Parser;
use crate::parse::references::tables_in;
use crate::parse::select::{self, Grouping, PLACEHOLDER, Select};
use crate::parse::tree::{
    self, has_table_function, items, normalized, operands, rename_tables, text,
};
use maniac_duckdb_host::{Executor, TextRow};
use maniac_model::error::{DatabaseCause, Error};
use maniac_model::sql::{Joined, Sql, sql};
use maniac_sink::Target;

const ROWS: &str = "each joined row is one row of the view";

/// The inputs of planning.
#[derive(Clone, Copy)]
pub struct Planner<'p> {
    pub executor: &'p dyn Executor,
    pub parser: &'p Parser<'p>,
    pub target: &'p Target,
    pub functions: &'p Functions,
    /// Tables and views that can be read.
    pub relations: &'p [Relation],
    /// The mirror's views that must not be read, because that could form a cycle.
    pub later_views: &'p [&'p str],
    /// The views whose rows depend on the time at which they are read.
    pub clock_views: &'p [&'p str],
}

/// The maintenance of a step.
struct Strategy {
    reason: String,
    joined: Vec<JoinedRows>,
    shape: Shape,
    is_cross_join: bool,
    /// True if the query is grouped by constants, or aggregates without GROUP BY.
    is_single_group: bool,
}

impl Planner<'_> {
    /// Plans a generated query as a single step.
    pub fn step(&self, query: &Sql) -> PlanResult<StepPlan> {
        let statement = self.parser.read(query)?;
        self.incremental(&statement, self.unplanned(&statement)?.0)
    }

    /// Plans the full recomputation of a generated query.
    pub fn whole(&self, query: &Sql) -> PlanResult<StepPlan> {
        Ok(self.unplanned(&self.parser.read(query)?)?.0)
    }

    /// Resolves the tables and the columns of a query, and plans its full recomputation. Also
    /// returns an error for the first table that is not the mirror's, if there is one.
    pub(crate) fn unplanned(&self, statement: &Json) -> PlanResult<(StepPlan, Option<PlanError>)> {
        let (query, reads, foreign) = self.query(statement)?;
        let described = if foreign.is_some() || has_table_function(statement) {
            self.describe_separately(&query, &reads)
        } else {
            self.describe(&substitute_tables(&query, &|index| {
                self.from(&reads[index])
            }))
        };
        let columns = match (described, &foreign) {
            (Err(error), Some(foreign))
                if error.database_cause() == Some(&DatabaseCause::MissingObject) =>
            {
                return Err(PlanError {
                    is_final: true,
                    ..foreign.clone()
                });
            }
            (columns, _) => columns?,
        };
        let class = Class::Whole;
        let cost = Cost::Data;
        let reason = String::new();
        let joined = Vec::new();
        Ok((
            StepPlan {
                class,
                cost,
                reason,
                query,
                reads,
                columns,
                joined,
                shape: Shape::Whole,
                partitions: None,
            },
            foreign,
        ))
    }

    /// Gives the result of `unplanned` its delta rules. The class is `Whole` if the query has one
    /// group, which every change would recompute.
    pub fn incremental(&self, statement: &Json, whole: StepPlan) -> PlanResult<StepPlan> {
        let Strategy {
            mut reason,
            joined,
            shape,
            is_cross_join,
            is_single_group,
        } = self.strategy(&statement["node"], &whole.columns)?;
        let class = match &shape {
            Shape::Groups { keys, .. } if keys.is_empty() => Class::Whole,
            Shape::Groups { .. } => Class::Groups,
            _ => Class::Additive,
        };
        let scan = match &shape {
            _ if is_cross_join => Some("; a join has no equality, so its cost follows the data"),
            _ if is_single_group && class == Class::Groups => {
                Some("; every change recomputes its only group")
            }
            Shape::Aggregation(total)
                if is_single_group && total.parts.iter().any(Aggregate::is_extreme) =>
            {
                Some("; it is recomputed if it loses its minimum or maximum")
            }
            _ => None,
        };
        reason.extend(scan);
        let cost = match &shape {
            _ if scan.is_some() || class == Class::Whole => Cost::Data,
            Shape::Groups { .. } => Cost::Group,
            Shape::Aggregation(groups) if groups.parts.iter().any(Aggregate::is_extreme) => {
                Cost::Group
            }
            _ if joined.iter().any(|joined| joined.sources.len() > 1) => Cost::Matches,
            _ => Cost::Change,
        };
        Ok(StepPlan {
            class,
            cost,
            reason,
            joined,
            shape,
            ..whole
        })
    }

    fn strategy(&self, node: &Json, columns: &[Column]) -> PlanResult<Strategy> {
        if text(node, "type") != "SELECT_NODE" {
            return self.union(node, columns);
        }
        let select = self.select(node, columns)?;
        let is_constant = |key: &usize| tree::columns(&select.items[*key].tree).is_empty();
        let is_single_group =
            matches!(&select.grouping, Grouping::By(keys) if keys.iter().all(is_constant));
        let strategy = |reason: &str, joined, shape| {
            Ok(Strategy {
                reason: reason.to_string(),
                joined,
                shape,
                is_cross_join: select.is_cross_join,
                is_single_group,
            })
        };
        let listed = select.items.iter().map(|item| &item.tree);
        let Grouping::By(keys) = &select.grouping else {
            return strategy(
                ROWS,
                vec![joined_of(&select, self.expressions(listed)?)],
                Shape::Rows,
            );
        };
        let reason = match self.aggregation(&select, keys)? {
            Ok((joined, aggregation)) => {
                return strategy(
                    "it uses only counts, sums, min and max",
                    joined,
                    Shape::Aggregation(aggregation),
                );
            }
            Err(reason) => reason,
        };
        let row = self.expressions(keys.iter().map(|index| &select.items[*index].tree))?;
        // GROUP BY would read a bare number as a column position.
        let cast = |text: &Sql| {
            text.parse::<i128>()
                .map_or(text.clone(), |_| sql!("CAST({text} AS VARCHAR)"))
        };
        let mut clauses = if row.is_empty() {
            Sql::default()
        } else {
            sql!(" GROUP BY {}", row.iter().map(cast).joined(", "))
        };
        if let Some(having) = &select.having {
            clauses.push(sql!(" HAVING {}", self.parser.expression(having)?));
        }
        let shape = Shape::Groups {
            columns: self.expressions(listed)?,
            clauses,
            keys: keys.clone(),
        };
        strategy(&reason, vec![joined_of(&select, row)], shape)
    }

    fn union(&self, node: &Json, columns: &[Column]) -> PlanResult<Strategy> {
        let mut parts = Vec::new();
        let mut joined = Vec::new();
        let mut is_cross_join = false;
        let distinct = parts_of(node, &mut parts)?;
        for part in parts {
            let select = self.select(part, columns)?;
            if select.grouping != Grouping::None {
                return Err(PlanError::needs_steps());
            }
            let row = self.expressions(select.items.iter().map(|item| &item.tree))?;
            let row = row
                .iter()
                .zip(columns)
                .map(|(text, column)| sql!("CAST({text} AS {})", column.data_type));
            joined.push(joined_of(&select, row.collect()));
            is_cross_join |= select.is_cross_join;
        }
        let (reason, shape) = if distinct {
            (
                "duplicate rows are counted",
                Shape::Aggregation(Aggregation::of_rows(columns)),
            )
        } else {
            (ROWS, Shape::Rows)
        };
        Ok(Strategy {
            reason: reason.to_string(),
            joined,
            shape,
            is_cross_join,
            is_single_group: false,
        })
    }

    /// Analyzes a SELECT. LEFT JOIN keys are cast to the type in which the join compares them,
    /// because '1' and '01' may match the same number.
    fn select(&self, node: &Json, columns: &[Column]) -> PlanResult<Select> {
        let mut select = select::read(
            self.parser,
            self.functions,
            &|name| self.relation(name),
            node,
        )?;
        if select.items.len() != columns.len() || self.unnests_fields(&select)? {
            return Err(PlanError::not_incremental(
                "an expression that makes columns of its own is not incremental: name each",
                node,
            ));
        }
        let links = select
            .sources
            .iter()
            .filter_map(|source| source.outer_join.as_ref());
        let sides = links
            .flat_map(|outer_join| &outer_join.keys)
            .flat_map(|(outer, inner)| [outer, inner])
            .cloned();
        let joined = joined_of(&select, sides.collect());
        if joined.row.is_empty() {
            return Ok(select);
        }
        let types = self.describe_joined(&joined)?;
        let links = select
            .sources
            .iter_mut()
            .filter_map(|source| source.outer_join.as_mut());
        for ((_, inner), types) in links
            .flat_map(|outer_join| &mut outer_join.keys)
            .zip(types.chunks(2))
        {
            if let [outer, own] = types
                && outer.data_type != own.data_type
                && (["VARCHAR", "JSON"].contains(&own.data_type.as_str())
                    || (["DOUBLE", "FLOAT"].contains(&outer.data_type.as_str())
                        && own.data_type != "DOUBLE"))
            {
                *inner = sql!("CAST({} AS {})", *inner, outer.data_type);
            }
        }
        Ok(select)
    }

    /// Returns true if `unnest` expands a struct. Such a column ignores its alias.
    fn unnests_fields(&self, select: &Select) -> PlanResult<bool> {
        let plain = select
            .items
            .iter()
            .filter(|item| !item.is_aggregate)
            .map(|item| &item.tree);
        let joined = joined_of(
            select,
            self.expressions(plain.filter(|tree| text(tree, "function_name") == "unnest"))?,
        );
        if joined.row.is_empty() {
            return Ok(false);
        }
        let columns = self.describe_joined(&joined)?;
        Ok(columns
            .iter()
            .take(joined.row.len())
            .enumerate()
            .any(|(index, column)| column.name != format!("r{index}")))
    }

    pub fn relation(&self, name: &str) -> Option<Relation> {
        self.relations
            .iter()
            .find(|relation| relation.name.eq_ignore_ascii_case(name))
            .cloned()
    }

    /// Returns the FROM item that represents a relation during planning.
    fn from(&self, name: &str) -> Sql {
        self.relation(name)
            .and_then(|relation| relation.from)
            .unwrap_or_default()
    }

    /// Returns the query with placeholders for the mirror's tables, the names of those tables, and
    /// an error for the first other table.
    fn query(&self, statement: &Json) -> PlanResult<(Sql, Vec<String>, Option<PlanError>)> {
        let tables = tables_in(statement);
        let mut reads = Vec::new();
        let mut foreign = None;
        let mut named = statement.clone();
        let own = [
            self.target.schema.to_ascii_lowercase(),
            self.target.display_name().to_ascii_lowercase(),
        ];
        rename_tables(&mut named, &mut |prefix, name, node| {
            if !tables
                .iter()
                .any(|table| table.table == name && node["query_location"] == table.offset)
            {
                return Ok(None);
            }
            let is_own = prefix.is_empty() || own.contains(&prefix.to_ascii_lowercase());
            match self.relation(name).filter(|_| is_own) {
                Some(Relation { from: None, .. }) => Err(PlanError::invalid(
                    format!("it reads {name}, which has stopped"),
                    node,
                )),
                Some(relation) => {
                    reads.push(relation.name);
                    Ok(Some(format!("{PLACEHOLDER}{}", reads.len() - 1)))
                }
                None => {
                    let full_name = format!("{prefix}.{name}");
                    let mirror = self.target.display_name();
                    let full_name = full_name.trim_matches('.');
                    let reason = format!(
                        "it reads {full_name}, which is neither a table of {mirror} nor an earlier view"
                    );
                    if is_own
                        && self
                            .later_views
                            .iter()
                            .any(|view| view.eq_ignore_ascii_case(name))
                    {
                        return Err(PlanError::invalid(reason, node));
                    }
                    foreign.get_or_insert_with(|| PlanError::not_incremental(reason, node));
                    Ok(None)
                }
            }
        })?;
        Ok((self.parser.query(&named)?, reads, foreign))
    }

    /// Returns the result columns of a query.
    pub fn describe(&self, query: &Sql) -> Result<Vec<Column>, Error> {
        columns_of(query, |sql| self.executor.query(sql))
    }

    /// Describes a query that may read files. Rows of NULLs stand for the relations in `reads`,
    /// because another connection does not see their uncommitted schema changes.
    fn describe_separately(&self, query: &Sql, reads: &[String]) -> Result<Vec<Column>, Error> {
        let inputs = reads
            .iter()
            .map(|name| self.describe(&sql!("FROM {}", self.from(name))));
        let inputs = inputs.collect::<Result<Vec<_>, _>>()?;
        columns_of(
            &substitute_tables(query, &|index| null_row(&inputs[index])),
            |sql| self.executor.query_separately(sql),
        )
    }

    fn expressions<'t>(&self, trees: impl Iterator<Item = &'t Json>) -> Result<Vec<Sql>, Error> {
        trees.map(|tree| self.parser.expression(tree)).collect()
    }

    fn describe_joined(&self, joined: &JoinedRows) -> Result<Vec<Column>, Error> {
        self.describe(&joined.select(
            &joined.columns("1"),
            &|index| self.from(&joined.sources[index].table),
            None,
        ))
    }

    /// Plans an additive aggregation. The inner error says why groups must be recomputed instead.
    fn aggregation(
        &self,
        select: &Select,
        keys: &[usize],
    ) -> PlanResult<Result<(Vec<JoinedRows>, Aggregation), String>> {
        let mut calls = Calls::new(
            self.functions,
            keys.iter()
                .map(|index| normalized(&select.items[*index].tree))
                .collect(),
        );
        let listed = select
            .items
            .iter()
            .map(|item| calls.take(&item.tree))
            .collect::<Result<Vec<Json>, String>>();
        let having = select
            .having
            .as_ref()
            .map(|tree| calls.take(tree))
            .transpose();
        let (listed, having) = match (listed, having) {
            (Ok(listed), Ok(having)) => (listed, having),
            (Err(reason), _) | (_, Err(reason)) => return Ok(Err(reason)),
        };
        let arguments = calls.arguments.clone();
        let row: Vec<&Json> = keys
            .iter()
            .map(|index| &select.items[*index].tree)
            .chain(&arguments)
            .collect();
        let joined = joined_of(select, self.expressions(row.iter().copied())?);
        let types = self.describe_joined(&joined)?;
        let output = self.expressions(listed.iter())?;
        let having = having
            .map(|tree| self.parser.expression(&tree))
            .transpose()?;
        let aggregation = match calls.aggregation(&types, output, having) {
            Ok(aggregation) => aggregation,
            Err(reason) => return Ok(Err(reason)),
        };
        let parts = split(self.parser, select, (&joined, &aggregation), (&row, &types))?;
        let aggregation = Aggregation {
            positions: keys.to_vec(),
            is_split: parts.is_some(),
            ..aggregation
        };
        Ok(Ok((parts.unwrap_or_else(|| vec![joined]), aggregation)))
    }
}

fn columns_of(
    query: &Sql,
    run: impl FnOnce(&Sql) -> Result<Vec<TextRow>, Error>,
) -> Result<Vec<Column>, Error> {
    let rows = run(&sql!(
        "SELECT column_name, column_type FROM (DESCRIBE {query})"
    ))?;
    let columns = rows
        .into_iter()
        .filter_map(|row| match <[Option<String>; 2]>::try_from(row) {
            Ok([Some(name), Some(data_type)]) => Some(Column {
                name,
                data_type: Sql::unchecked(data_type),
            }),
            _ => None,
        });
    Ok(columns.collect())
}

fn joined_of(select: &Select, row: Vec<Sql>) -> JoinedRows {
    JoinedRows {
        sources: select.sources.clone(),
        from: select.from.clone(),
        filter: select.filter.clone(),
        row,
    }
}

/// Collects the SELECTs of a union. Returns true if the union removes duplicates.
fn parts_of<'n>(node: &'n Json, parts: &mut Vec<&'n Json>) -> PlanResult<bool> {
    if text(node, "type") == "SELECT_NODE" {
        parts.push(node);
        return Ok(false);
    }
    if text(node, "setop_type") != "UNION"
        || !items(node, "modifiers").is_empty()
        || !items(&node["cte_map"], "map").is_empty()
    {
        return Err(PlanError::needs_steps());
    }
    let distinct = node["setop_all"] != Json::Bool(true);
    for side in operands(node) {
        if parts_of(side, parts)? && !distinct {
            return Err(PlanError::needs_steps());
        }
    }
    Ok(distinct)
}
