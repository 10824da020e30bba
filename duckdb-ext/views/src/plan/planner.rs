//! Turns the query of a view into a maintenance plan, or rejects it with a reason.

use serde_json::Value as Json;

use super::aggregation::Aggregation;
use super::calls::Calls;
use super::column::Column;
use super::split::split;
use super::view_plan::{Class, JoinedRows, Plan, Shape, substitute_tables};
use crate::parse::error::{PlanError, PlanResult};
use crate::parse::executor::Executor;
use crate::parse::functions::{Functions, check_functions};
use crate::parse::parser::Parser;
use crate::parse::select::{self, Grouping, PLACEHOLDER, Select};
use crate::parse::source::Relation;
use crate::parse::tree::{items, normalized, rename_tables, text};
use maniac_model::sql::{Sql, sql};
use maniac_sink::Target;

/// The inputs of planning.
pub struct Planner<'p> {
    pub executor: &'p dyn Executor,
    pub target: &'p Target,
    pub functions: &'p Functions,
    /// Tables and views that can be read.
    pub relations: &'p [Relation],
}

impl Planner<'_> {
    /// Plans `sql`. With `may_refresh`, a query that is not incremental gets a full refresh plan.
    pub fn plan(&self, sql: &str, may_refresh: bool) -> PlanResult<Plan> {
        if let Some(index) = sql.find(PLACEHOLDER) {
            return Err(PlanError {
                reason: format!("names that contain {PLACEHOLDER} are reserved"),
                offset: Some(index),
                is_final: true,
            });
        }
        let parser = Parser::new(self.executor)?;
        let statement = parser.read(sql)?;
        let has =
            |relation: &Relation, name: &str| relation.columns.iter().any(|column| column.eq_ignore_ascii_case(name));
        let is_column = |name: &str| self.relations.iter().any(|relation| has(relation, name));
        check_functions(self.functions, &is_column, &statement)?;
        let (query, reads) = self.query(&parser, &statement)?;
        let columns = self.describe(&substitute_tables(&query, &|index| self.from(&reads[index])))?;
        for (index, column) in columns.iter().enumerate() {
            let other = columns[..index].iter().any(|other| other.name.eq_ignore_ascii_case(&column.name));
            if other || column.name.eq_ignore_ascii_case("rowid") {
                let reason = format!("a column called {} needs another name: give it one with AS", column.name);
                return Err(PlanError { reason, offset: None, is_final: true });
            }
        }
        let (class, reason, joined, shape) = match self.shape(&parser, &statement["node"], &columns) {
            Err(error) if may_refresh && !error.is_final => {
                (Class::Whole, error.message(sql), Vec::new(), Shape::Whole)
            }
            shape => shape?,
        };
        Ok(Plan { class, reason, query, reads, columns, joined, shape })
    }

    fn shape(
        &self,
        parser: &Parser<'_>,
        node: &Json,
        columns: &[Column],
    ) -> PlanResult<(Class, String, Vec<JoinedRows>, Shape)> {
        if text(node, "type") != "SELECT_NODE" {
            let (mut parts, mut joined) = (Vec::new(), Vec::new());
            let distinct = parts_of(node, &mut parts)?;
            for part in parts {
                let select = self.select(parser, part, columns)?;
                if select.grouping != Grouping::None {
                    return Err(PlanError::not_incremental(
                        "a union of groups is not incremental: make a view of each part",
                        part,
                    ));
                }
                let row = expressions(parser, &mut select.items.iter().map(|item| &item.tree))?;
                let row = row.iter().zip(columns).map(|(text, column)| sql!("CAST({text} AS {})", column.data_type));
                joined.push(joined_of(&select, row.collect()));
            }
            let (reason, shape) = match distinct {
                true => ("duplicate rows are counted", Shape::Aggregation(Aggregation::of_rows(columns))),
                false => ("each joined row is one row of the view", Shape::Rows),
            };
            return Ok((Class::Additive, reason.to_string(), joined, shape));
        }
        let select = self.select(parser, node, columns)?;
        let mut listed = select.items.iter().map(|item| &item.tree);
        let Grouping::By(keys) = &select.grouping else {
            let joined = joined_of(&select, expressions(parser, &mut listed)?);
            return Ok((
                Class::Additive,
                "each joined row is one row of the view".to_string(),
                vec![joined],
                Shape::Rows,
            ));
        };
        match self.aggregation(parser, &select, keys)? {
            Ok((joined, aggregation)) => {
                let reason = "it uses only counts, exact sums, min and max".to_string();
                Ok((Class::Additive, reason, joined, Shape::Aggregation(aggregation)))
            }
            Err(reason) if keys.is_empty() => {
                let reason = format!("without groups, every change would recompute the whole view, since {reason}");
                Err(PlanError::not_incremental(reason, node))
            }
            Err(reason) => {
                let having = select.having.as_ref().map(|tree| parser.expression(tree)).transpose()?;
                let columns = expressions(parser, &mut listed)?;
                let row = expressions(parser, &mut keys.iter().map(|index| &select.items[*index].tree))?;
                let shape = Shape::Groups { columns, having, keys: keys.clone() };
                Ok((Class::Groups, reason, vec![joined_of(&select, row)], shape))
            }
        }
    }

    /// Analyzes a SELECT. LEFT JOIN keys are cast to the type in which the join compares them,
    /// because '1' and '01' may match the same number.
    fn select(&self, parser: &Parser<'_>, node: &Json, columns: &[Column]) -> PlanResult<Select> {
        let mut select = select::read(parser, self.functions, &|name| self.relation(name), node)?;
        if select.items.len() != columns.len() || self.unnests_fields(parser, &select)? {
            return Err(PlanError::not_incremental(
                "an expression that makes columns of its own is not incremental: name each",
                node,
            ));
        }
        let links = select.sources.iter().filter_map(|source| source.outer_join.as_ref());
        let sides = links.flat_map(|outer_join| &outer_join.keys).flat_map(|(outer, inner)| [outer, inner]).cloned();
        let joined = joined_of(&select, sides.collect());
        if joined.row.is_empty() {
            return Ok(select);
        }
        let types = self.describe_joined(&joined)?;
        let links = select.sources.iter_mut().filter_map(|source| source.outer_join.as_mut());
        for ((_, inner), types) in links.flat_map(|outer_join| &mut outer_join.keys).zip(types.chunks(2)) {
            if let [outer, own] = types
                && outer.data_type != own.data_type
                && (["VARCHAR", "JSON"].contains(&own.data_type.as_str())
                    || ["DOUBLE", "FLOAT"].contains(&outer.data_type.as_str()) && own.data_type != "DOUBLE")
            {
                *inner = sql!("CAST({} AS {})", *inner, outer.data_type);
            }
        }
        Ok(select)
    }

    /// Returns true if `unnest` expands a struct. Such a column ignores its alias.
    fn unnests_fields(&self, parser: &Parser<'_>, select: &Select) -> PlanResult<bool> {
        let plain = select.items.iter().filter(|item| !item.is_aggregate).map(|item| &item.tree);
        let joined =
            joined_of(select, expressions(parser, &mut plain.filter(|tree| text(tree, "function_name") == "unnest"))?);
        if joined.row.is_empty() {
            return Ok(false);
        }
        let columns = self.describe_joined(&joined)?;
        Ok(columns.iter().take(joined.row.len()).enumerate().any(|(index, column)| column.name != format!("r{index}")))
    }

    fn relation(&self, name: &str) -> Option<Relation> {
        self.relations.iter().find(|relation| relation.name.eq_ignore_ascii_case(name)).cloned()
    }

    /// Returns the FROM item that represents a relation during planning.
    fn from(&self, name: &str) -> Sql {
        self.relation(name).and_then(|relation| relation.from).unwrap_or_default()
    }

    /// Returns the query with placeholders for its tables, and the names of those tables.
    fn query(&self, parser: &Parser<'_>, statement: &Json) -> PlanResult<(Sql, Vec<String>)> {
        let mut locals = Vec::new();
        collect_cte_names(statement, &mut locals);
        let mut reads = Vec::new();
        let mut named = statement.clone();
        let own = [self.target.schema.to_ascii_lowercase(), self.target.display_name().to_ascii_lowercase()];
        rename_tables(&mut named, &mut |prefix, name, node| {
            let is_local = prefix.is_empty() && locals.contains(&name.to_ascii_lowercase());
            let relation =
                self.relation(name).filter(|_| prefix.is_empty() || own.contains(&prefix.to_ascii_lowercase()));
            match relation {
                Some(_) if is_local => {
                    Err(PlanError::invalid(format!("{name} is a table too: give the query in WITH another name"), node))
                }
                Some(Relation { from: None, .. }) => {
                    Err(PlanError::invalid(format!("it reads {name}, which has stopped"), node))
                }
                Some(relation) => {
                    reads.push(relation.name);
                    Ok(Some(format!("{PLACEHOLDER}{}", reads.len() - 1)))
                }
                None if is_local => Ok(None),
                None => {
                    let (full_name, mirror) = (format!("{prefix}.{name}"), self.target.display_name());
                    let full_name = full_name.trim_matches('.');
                    let reason =
                        format!("it reads {full_name}, which is neither a table of {mirror} nor an earlier view");
                    Err(PlanError::invalid(reason, node))
                }
            }
        })?;
        Ok((parser.query(&named)?, reads))
    }

    /// Returns the result columns of a query.
    fn describe(&self, query: &Sql) -> PlanResult<Vec<Column>> {
        let rows = self.executor.query(&sql!("SELECT column_name, column_type FROM (DESCRIBE {query})"))?;
        let columns = rows.into_iter().filter_map(|row| match <[Option<String>; 2]>::try_from(row) {
            Ok([Some(name), Some(data_type)]) => Some(Column { name, data_type: Sql::unchecked(data_type) }),
            _ => None,
        });
        Ok(columns.collect())
    }

    fn describe_joined(&self, joined: &JoinedRows) -> PlanResult<Vec<Column>> {
        self.describe(&joined.select(&joined.columns("1"), &|index| self.from(&joined.sources[index].table), None))
    }

    /// Plans an additive aggregation. The inner error says why groups must be recomputed instead.
    fn aggregation(
        &self,
        parser: &Parser<'_>,
        select: &Select,
        keys: &[usize],
    ) -> PlanResult<Result<(Vec<JoinedRows>, Aggregation), String>> {
        let mut calls =
            Calls::new(self.functions, keys.iter().map(|index| normalized(&select.items[*index].tree)).collect());
        let listed = select.items.iter().map(|item| calls.take(&item.tree)).collect::<Result<Vec<Json>, String>>();
        let having = select.having.as_ref().map(|tree| calls.take(tree)).transpose();
        let (listed, having) = match (listed, having) {
            (Ok(listed), Ok(having)) => (listed, having),
            (Err(reason), _) | (_, Err(reason)) => return Ok(Err(reason)),
        };
        let arguments = calls.arguments.clone();
        let row: Vec<&Json> = keys.iter().map(|index| &select.items[*index].tree).chain(&arguments).collect();
        let joined = joined_of(select, expressions(parser, &mut row.iter().copied())?);
        let types = self.describe_joined(&joined)?;
        let output = expressions(parser, &mut listed.iter())?;
        let having = having.map(|tree| parser.expression(&tree)).transpose()?;
        let aggregation = match calls.aggregation(&types, output, having) {
            Ok(aggregation) => aggregation,
            Err(reason) => return Ok(Err(reason)),
        };
        let parts = split(parser, select, (&joined, &aggregation), (&row, &types))?;
        let aggregation = Aggregation { positions: keys.to_vec(), is_split: parts.is_some(), ..aggregation };
        Ok(Ok((parts.unwrap_or_else(|| vec![joined]), aggregation)))
    }
}

fn expressions(parser: &Parser<'_>, trees: &mut dyn Iterator<Item = &Json>) -> PlanResult<Vec<Sql>> {
    trees.map(|tree| Ok(parser.expression(tree)?)).collect()
}

fn joined_of(select: &Select, row: Vec<Sql>) -> JoinedRows {
    JoinedRows { sources: select.sources.clone(), from: select.from.clone(), filter: select.filter.clone(), row }
}

/// Collects the SELECTs of a union. Returns true if the union removes duplicates.
fn parts_of<'n>(node: &'n Json, parts: &mut Vec<&'n Json>) -> PlanResult<bool> {
    if text(node, "type") == "SELECT_NODE" {
        parts.push(node);
        return Ok(false);
    }
    if text(node, "setop_type") != "UNION" || !items(node, "modifiers").is_empty() {
        return Err(PlanError::not_incremental(
            "the only incremental set operation is a union without ORDER BY or LIMIT",
            node,
        ));
    }
    let distinct = node["setop_all"] != Json::Bool(true);
    let sides = [&node["left"], &node["right"]].into_iter().filter(|side| !side.is_null());
    for side in sides.chain(items(node, "children")) {
        if parts_of(side, parts)? && !distinct {
            return Err(PlanError::not_incremental(
                "a UNION within a UNION ALL is not incremental: make a view of it",
                side,
            ));
        }
    }
    Ok(distinct)
}

/// Collects the names of common table expressions, in lower case.
fn collect_cte_names(tree: &Json, found: &mut Vec<String>) {
    match tree {
        Json::Array(items) => items.iter().for_each(|item| collect_cte_names(item, found)),
        Json::Object(fields) => {
            let locals = fields.get("cte_map").map_or(&[][..], |map| items(map, "map"));
            found.extend(locals.iter().map(|local| text(local, "key").to_ascii_lowercase()));
            fields.values().for_each(|field| collect_cte_names(field, found));
        }
        _ => {}
    }
}
