//! Plans a query as a single step: finds its [`JoinedRows`], and chooses their [`Shape`].

use super::aggregation::{Aggregate, Aggregation};
use super::calls::Calls;
use super::column::{Column, null_row};
use super::split::split;
use super::step_plan::{Class, Cost, JoinedRows, Shape, StepPlan, substitute_tables};
use crate::parse::error::{PlanError, PlanResult, refuse};
use crate::parse::from_item::Relation;
use crate::parse::functions::Functions;
use crate::parse::parser::Parser;
use crate::parse::references::tables_in;
use crate::parse::select::{self, Duplicates, Grouping, PLACEHOLDER, Select};
use crate::parse::syntax::{Expression, Query, QueryKind, Statement};
use crate::parse::tree::{self, has_table_function, normalized, rename_tables};
use crate::parse::walk::NodeMut;
use maniac_duckdb_host::{Executor, Row, TextRow};
use maniac_model::error::{DatabaseCause, Error};
use maniac_model::sql::{Joined, Name, Sql, sql};
use maniac_sink::Target;

/// The reason that users are given for a step of `Shape::Rows`.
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
    pub later_views: &'p [&'p Name],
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

/// A query in which placeholders stand for the mirror's tables.
struct ResolvedQuery {
    query: Sql,
    /// The table of each placeholder.
    reads: Vec<Name>,
    /// An error for the first table that is not the mirror's.
    foreign: Option<PlanError>,
}

/// A query whose tables and columns are resolved.
pub(crate) struct Recomputation {
    /// The plan that recomputes the whole query.
    pub whole: StepPlan,
    /// An error for the first table outside the mirror, which only a refresh can read.
    pub foreign: Option<PlanError>,
}

impl Planner<'_> {
    /// Plans a generated query as a single step.
    pub fn step(&self, query: &Sql) -> PlanResult<StepPlan> {
        let statement = self.parser.read(query)?;
        let whole = self.recomputation(&statement)?.whole;
        self.incremental(&statement, whole)
    }

    /// Plans the full recomputation of a generated query.
    pub fn whole(&self, query: &Sql) -> PlanResult<StepPlan> {
        let statement = self.parser.read(query)?;
        Ok(self.recomputation(&statement)?.whole)
    }

    /// Resolves the tables and the columns of a query, and plans its full recomputation.
    pub(crate) fn recomputation(&self, statement: &Statement) -> PlanResult<Recomputation> {
        let ResolvedQuery {
            query,
            reads,
            foreign,
        } = self.resolve_tables(statement)?;
        // Such a query may read files, so it is described on another connection.
        let described = if foreign.is_some() || has_table_function(statement) {
            self.describe_separately(&query, &reads)
        } else {
            self.describe(&substitute_tables(&query, &|index| {
                self.from(&reads[index])
            }))
        };
        let columns = match (described, &foreign) {
            // If a table outside the mirror does not exist, a refresh cannot read it either.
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

        let whole = StepPlan {
            class: Class::Whole,
            cost: Cost::Data,
            reason: String::new(),
            query,
            reads,
            columns,
            joined: Vec::new(),
            shape: Shape::Whole,
            partitions: None,
            row_key: None,
        };
        Ok(Recomputation { whole, foreign })
    }

    /// Gives the plan of a recomputation its delta rules. The class is `Whole` if the query has one
    /// group, which every change would recompute.
    pub(crate) fn incremental(
        &self,
        statement: &Statement,
        whole: StepPlan,
    ) -> PlanResult<StepPlan> {
        let Strategy {
            mut reason,
            joined,
            shape,
            is_cross_join,
            is_single_group,
        } = self.strategy(&statement.node, &whole.columns)?;
        let class = match &shape {
            Shape::Groups { keys, .. } if keys.is_empty() => Class::Whole,
            Shape::Groups { .. } => Class::Groups,
            _ => Class::Additive,
        };

        // Find out whether a change can make the step read all its input, and tell the user why.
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
        if let Some(scan) = scan {
            reason.push_str(scan);
        }

        // The cost names what the work for a change grows with: all rows of an input, the rows of
        // the changed groups, the rows that a join matches, or only the changed rows.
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

    /// Chooses the joined rows and the shape for a SELECT or a union with these result columns.
    fn strategy(&self, node: &Query, columns: &[Column]) -> PlanResult<Strategy> {
        if !matches!(node.kind, QueryKind::Select(_)) {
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
            let row = self.expressions(listed)?;
            return strategy(ROWS, vec![joined_of(&select, row)], Shape::Rows);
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

        // The aggregates are not additive, so the groups with changed rows are recomputed.
        let (row, clauses) = self.group_clauses(&select, keys)?;
        let shape = Shape::Groups {
            columns: self.expressions(listed)?,
            clauses,
            keys: keys.clone(),
        };
        strategy(&reason, vec![joined_of(&select, row)], shape)
    }

    /// Returns the expressions of the group keys, and the clauses GROUP BY and HAVING.
    pub(super) fn group_clauses(
        &self,
        select: &Select,
        keys: &[usize],
    ) -> PlanResult<(Vec<Sql>, Sql)> {
        let row = self.expressions(keys.iter().map(|index| &select.items[*index].tree))?;
        // GROUP BY would read a bare number as a column position, so wrap one in a cast.
        let cast = |text: &Sql| {
            if text.parse::<i128>().is_ok() {
                sql!("CAST({text} AS VARCHAR)")
            } else {
                text.clone()
            }
        };
        let mut clauses = if row.is_empty() {
            Sql::default()
        } else {
            sql!(" GROUP BY {}", row.iter().map(cast).joined(", "))
        };
        if let Some(having) = &select.having {
            clauses.push(sql!(" HAVING {}", self.parser.expression(having)?));
        }
        Ok((row, clauses))
    }

    /// Plans a union of ungrouped SELECTs, each of which contributes its own joined rows.
    fn union(&self, node: &Query, columns: &[Column]) -> PlanResult<Strategy> {
        let mut parts = Vec::new();
        let mut joined = Vec::new();
        let mut is_cross_join = false;
        let duplicates = parts_of(node, &mut parts)?;
        for part in parts {
            let select = self.select(part, columns)?;
            if select.grouping != Grouping::None {
                return Err(PlanError::needs_steps());
            }
            let row = self.expressions(select.items.iter().map(|item| &item.tree))?;
            // Each part must produce the types of the whole union.
            let row = row
                .iter()
                .zip(columns)
                .map(|(text, column)| sql!("CAST({text} AS {})", column.data_type));
            joined.push(joined_of(&select, row.collect()));
            is_cross_join |= select.is_cross_join;
        }
        let (reason, shape) = if duplicates == Duplicates::Remove {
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
    pub(super) fn select(&self, node: &Query, columns: &[Column]) -> PlanResult<Select> {
        let mut select = select::read(
            self.parser,
            self.functions,
            &|name| self.relation(name),
            node,
        )?;
        if select.items.len() != columns.len() || self.unnests_fields(&select)? {
            return refuse(
                "an expression that makes columns of its own is not incremental: name each",
            );
        }

        // Find the types of both sides of each key, by selecting them in pairs.
        let outer_joins = select
            .sources
            .iter()
            .filter_map(|source| source.outer_join.as_ref());
        let sides = outer_joins
            .flat_map(|outer_join| &outer_join.keys)
            .flat_map(|key| [&key.outer, &key.inner])
            .cloned();
        let joined = joined_of(&select, sides.collect());
        // Without a LEFT JOIN, there are no keys to cast.
        if joined.row.is_empty() {
            return Ok(select);
        }
        let types = self.describe_joined(&joined)?;
        let outer_joins = select
            .sources
            .iter_mut()
            .filter_map(|source| source.outer_join.as_mut());
        for (key, types) in outer_joins
            .flat_map(|outer_join| &mut outer_join.keys)
            .zip(types.chunks(2))
        {
            if let [outer_column, inner_column] = types
                && is_compared_as(&inner_column.data_type, &outer_column.data_type)
            {
                key.inner = sql!("CAST({} AS {})", key.inner, outer_column.data_type);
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
        let unnests = plain.filter(|tree| tree.as_call_of("unnest").is_some());
        let joined = joined_of(select, self.expressions(unnests)?);
        if joined.row.is_empty() {
            return Ok(false);
        }
        let columns = self.describe_joined(&joined)?;
        Ok(columns
            .iter()
            .take(joined.row.len())
            .enumerate()
            .any(|(index, column)| !column.name.is_spelled(&format!("r{index}"))))
    }

    pub fn relation(&self, name: &str) -> Option<Relation> {
        self.relations
            .iter()
            .find(|relation| relation.name == name)
            .cloned()
    }

    /// Returns the FROM item that represents a relation during planning.
    fn from(&self, name: &str) -> Sql {
        self.relation(name)
            .and_then(|relation| relation.from)
            .unwrap_or_default()
    }

    /// Replaces the mirror's tables with placeholders. Fails if the query reads a view that has
    /// stopped or that could form a cycle.
    fn resolve_tables(&self, statement: &Statement) -> PlanResult<ResolvedQuery> {
        let tables = tables_in(statement);
        let mut reads = Vec::new();
        let mut foreign = None;
        let mut named = statement.clone();
        let mirror_prefixes = [
            self.target.schema.clone(),
            self.target.display_name().into(),
        ];
        let root = NodeMut::Query(&mut named.node);
        rename_tables(root, &mut |prefix, name, location| {
            // A reference that `tables_in` has not listed names a WITH query.
            if !tables
                .iter()
                .any(|table| table.table == name && location.offset() == Some(table.offset))
            {
                return Ok(None);
            }
            let is_in_mirror = prefix.is_empty() || mirror_prefixes.contains(&prefix.into());
            let relation = if is_in_mirror {
                self.relation(name)
            } else {
                None
            };
            match relation {
                Some(Relation { from: None, .. }) => Err(PlanError::invalid(
                    format!("it reads {name}, which has stopped"),
                    location,
                )),
                Some(relation) => {
                    reads.push(relation.name);
                    Ok(Some(format!("{PLACEHOLDER}{}", reads.len() - 1)))
                }
                // The name is not one of the readable relations. A later view could form a cycle,
                // and is refused. Any other table can still be read by a periodic refresh.
                None => {
                    let full_name = format!("{prefix}.{name}");
                    let mirror = self.target.display_name();
                    let full_name = full_name.trim_matches('.');
                    let mut reason = format!(
                        "it reads {full_name}, which is neither a table of {mirror} nor an earlier view"
                    );
                    if is_in_mirror && self.later_views.iter().any(|view| *view == name) {
                        return Err(PlanError::invalid(reason, location));
                    }
                    if is_in_mirror {
                        reason += ", or belongs to a table that has stopped";
                    }
                    if foreign.is_none() {
                        foreign = Some(PlanError::not_incremental(reason, location));
                    }
                    Ok(None)
                }
            }
        })?;
        let query = self.parser.query(&named)?;
        Ok(ResolvedQuery {
            query,
            reads,
            foreign,
        })
    }

    /// Returns the result columns of a query.
    pub fn describe(&self, query: &Sql) -> Result<Vec<Column>, Error> {
        columns_of(query, |sql| self.executor.query(sql))
    }

    /// Describes a query that may read files. Rows of NULLs stand for the relations in `reads`,
    /// because another connection does not see their uncommitted schema changes.
    fn describe_separately(&self, query: &Sql, reads: &[Name]) -> Result<Vec<Column>, Error> {
        let inputs = reads
            .iter()
            .map(|name| self.describe(&sql!("FROM {}", self.from(name))));
        let inputs = inputs.collect::<Result<Vec<_>, _>>()?;
        columns_of(
            &substitute_tables(query, &|index| null_row(&inputs[index])),
            |sql| self.executor.query_separately(sql),
        )
    }

    pub(super) fn expressions<'t>(
        &self,
        trees: impl Iterator<Item = &'t Expression>,
    ) -> Result<Vec<Sql>, Error> {
        trees.map(|tree| self.parser.expression(tree)).collect()
    }

    /// Returns the columns of the joined rows. They end with the weight, for which 1 stands in.
    pub(super) fn describe_joined(&self, joined: &JoinedRows) -> Result<Vec<Column>, Error> {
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
        // Replace the keys and the aggregate calls with the columns of the state.
        let key_trees = keys
            .iter()
            .map(|index| normalized(&select.items[*index].tree))
            .collect();
        let mut calls = Calls::new(self.functions, key_trees);
        let mut listed = Vec::new();
        for item in &select.items {
            match calls.take(&item.tree) {
                Ok(tree) => listed.push(tree),
                Err(reason) => return Ok(Err(reason)),
            }
        }
        let having = match &select.having {
            Some(tree) => match calls.take(tree) {
                Ok(tree) => Some(tree),
                Err(reason) => return Ok(Err(reason)),
            },
            None => None,
        };

        // A joined row has the keys, and then the arguments of the calls.
        let arguments = calls.arguments.clone();
        let row: Vec<&Expression> = keys
            .iter()
            .map(|index| &select.items[*index].tree)
            .chain(&arguments)
            .collect();
        let joined = joined_of(select, self.expressions(row.iter().copied())?);
        let types = self.describe_joined(&joined)?;

        let output = self.expressions(listed.iter())?;
        let having = match &having {
            Some(tree) => Some(self.parser.expression(tree)?),
            None => None,
        };
        let aggregation = match calls.aggregation(&types, output, having) {
            Ok(aggregation) => aggregation,
            Err(reason) => return Ok(Err(reason)),
        };

        // A final LEFT JOIN may be split into its left side and an inner join, which is cheaper to
        // maintain.
        let parts = split(self.parser, select, &joined, &aggregation, &row, &types)?;
        let aggregation = Aggregation {
            positions: keys.to_vec(),
            is_split: parts.is_some(),
            ..aggregation
        };
        Ok(Ok((parts.unwrap_or_else(|| vec![joined]), aggregation)))
    }
}

/// Returns true if a LEFT JOIN key of type `inner` must be cast to `outer`, because the join may
/// match different values of it with the same outer value.
fn is_compared_as(inner: &str, outer: &str) -> bool {
    let is_text = matches!(inner, "VARCHAR" | "JSON");
    let is_rounded = matches!(outer, "DOUBLE" | "FLOAT") && inner != "DOUBLE";
    inner != outer && (is_text || is_rounded)
}

fn columns_of(
    query: &Sql,
    run: impl FnOnce(&Sql) -> Result<Vec<TextRow>, Error>,
) -> Result<Vec<Column>, Error> {
    let rows = run(&sql!(
        "SELECT column_name, column_type FROM (DESCRIBE {query})"
    ))?;
    let mut columns = Vec::new();
    for row in rows {
        let mut row = Row::from(row);
        let name = row.get()?;
        let data_type: String = row.get()?;
        columns.push(Column {
            name,
            data_type: Sql::unchecked(data_type),
        });
    }
    Ok(columns)
}

pub(super) fn joined_of(select: &Select, row: Vec<Sql>) -> JoinedRows {
    JoinedRows {
        sources: select.sources.clone(),
        from: select.from.clone(),
        filter: select.filter.clone(),
        row,
    }
}

/// Collects the SELECTs of a union.
fn parts_of<'n>(node: &'n Query, parts: &mut Vec<&'n Query>) -> PlanResult<Duplicates> {
    if matches!(node.kind, QueryKind::Select(_)) {
        parts.push(node);
        return Ok(Duplicates::Keep);
    }
    let union = node.as_plain_union().ok_or_else(PlanError::needs_steps)?;
    let duplicates = Duplicates::of(union);
    for side in union.operands() {
        // A UNION within a UNION ALL removes the duplicates of some parts only, so it needs a step.
        if parts_of(side, parts)? == Duplicates::Remove && duplicates == Duplicates::Keep {
            return Err(PlanError::needs_steps());
        }
    }
    Ok(duplicates)
}
