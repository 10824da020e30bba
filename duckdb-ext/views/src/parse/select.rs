//! Analyzes one SELECT of a view: its joins, select list and grouping.
//!
//! Inner joins and LEFT JOINs are incremental. A LEFT JOIN needs an equality condition, by which
//! maintenance finds the left rows that gain their first match or lose their last.

use serde_json::Value as Json;

use super::error::{PlanError, PlanResult};
use super::functions::Functions;
use super::parser::Parser;
use super::scope::{Groups, Scope};
use super::source::{OuterJoin, Relation, Source};
use super::tree::{column, items, normalized, rename_tables, text};
use maniac_model::sql::Sql;

/// The prefix of the numbered names that stand for tables in the SQL of a plan.
pub const PLACEHOLDER: &str = "_maniac_source_";

/// A column of the result.
#[derive(Clone, Debug)]
pub struct Item {
    pub tree: Json,
    pub is_aggregate: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Grouping {
    /// The query is not grouped.
    None,
    /// The query is grouped by the select items at these indexes.
    By(Vec<usize>),
}

#[derive(Clone, Debug)]
pub struct Select {
    pub sources: Vec<Source>,
    /// The FROM clause, with a `PLACEHOLDER` for each table.
    pub from: Sql,
    pub filter: Option<Sql>,
    pub from_tree: Json,
    pub filter_tree: Option<Json>,
    pub items: Vec<Item>,
    pub grouping: Grouping,
    pub having: Option<Json>,
}

/// Analyzes the tree of a SELECT. `relations` resolves its table names.
pub fn read(
    parser: &Parser<'_>,
    functions: &Functions,
    relations: &dyn Fn(&str) -> Option<Relation>,
    node: &Json,
) -> PlanResult<Select> {
    let mut reader = Reader { relations, scope: Scope::new(functions) };
    let distinct = reader.check_clauses(node)?;
    let mut from = node.get("from_table").cloned().unwrap_or_default();
    reader.join(parser, &mut from)?;
    let mut listed = Vec::new();
    for tree in items(node, "select_list") {
        for mut tree in reader.scope.expand(tree)? {
            reader.scope.check(&mut tree)?;
            reader.scope.name(&tree);
            listed.push(Item { is_aggregate: reader.scope.has_aggregate(&tree), tree });
        }
    }
    let clause = |name: &str| node.get(name).filter(|tree| !tree.is_null()).cloned();
    let (mut filter, mut having) = (clause("where_clause"), clause("having"));
    filter.iter_mut().try_for_each(|tree| reader.scope.check(tree))?;
    let (filter, filter_tree) = (filter.as_ref().map(|tree| parser.expression(tree)).transpose()?, filter);
    let grouping = reader.grouping(node, &listed, having.is_some(), distinct)?;
    if let (Some(having), Grouping::By(keys)) = (&mut having, &grouping) {
        let keys = keys.iter().map(|index| normalized(&listed[*index].tree)).collect();
        reader.scope.check_having(having, &Groups { keys, by_all: groups_by_all(node) })?;
    }
    // Strings that are equal under a collation would be grouped in some statements only.
    if let Some(tree) = listed.iter().map(|item| &item.tree).chain(&having).find(|tree| has_collation(tree)) {
        return Err(PlanError::not_incremental(
            "COLLATE is incremental in WHERE and ON only: take lower() of the text",
            tree,
        ));
    }
    let (from, from_tree) = (parser.tables(&from)?, from);
    Ok(Select { sources: reader.scope.sources, from, filter, from_tree, filter_tree, items: listed, grouping, having })
}

fn groups_by_all(node: &Json) -> bool {
    text(node, "aggregate_handling") == "FORCE_AGGREGATES"
}

struct Reader<'r> {
    relations: &'r dyn Fn(&str) -> Option<Relation>,
    scope: Scope<'r>,
}

impl Reader<'_> {
    /// Rejects clauses that make a row depend on other groups. Returns true for SELECT DISTINCT.
    fn check_clauses(&self, node: &Json) -> PlanResult<bool> {
        if !items(&node["cte_map"], "map").is_empty() {
            return Err(PlanError::not_incremental(
                "WITH is not incremental: make a view of that query, and read it here",
                node,
            ));
        }
        let mut distinct = false;
        // The reverse order reports LIMIT rather than the ORDER BY before it.
        for modifier in items(node, "modifiers").iter().rev() {
            match text(modifier, "type") {
                "DISTINCT_MODIFIER" if items(modifier, "distinct_on_targets").is_empty() => distinct = true,
                "DISTINCT_MODIFIER" => {
                    return Err(PlanError::not_incremental(
                        "DISTINCT ON is not incremental: it depends on the order of the rows",
                        node,
                    ));
                }
                "ORDER_MODIFIER" => {
                    return Err(PlanError::not_incremental(
                        "ORDER BY is not incremental: the rows of a view have no order, so sort when you query the view",
                        node,
                    ));
                }
                _ => {
                    return Err(PlanError::not_incremental("LIMIT is not incremental: it depends on all rows", node));
                }
            }
        }
        for (field, clause) in [("qualify", "QUALIFY"), ("sample", "a sample")] {
            if let Some(tree) = node.get(field).filter(|tree| !tree.is_null()) {
                return Err(PlanError::not_incremental(
                    format!("{clause} is not incremental: it depends on all rows"),
                    tree,
                ));
            }
        }
        if items(node, "group_sets").len() > 1 {
            return Err(PlanError::not_incremental(
                "GROUPING SETS, ROLLUP and CUBE are not incremental: make a view of each",
                node,
            ));
        }
        Ok(distinct)
    }

    /// Records the sources in a node of the FROM clause, and replaces them with placeholders.
    fn join(&mut self, parser: &Parser<'_>, node: &mut Json) -> PlanResult<()> {
        match text(node, "type") {
            "BASE_TABLE" => self.source(node),
            "JOIN" => {
                let plain = matches!(text(node, "ref_type"), "REGULAR" | "CROSS");
                let left_join = text(node, "join_type") == "LEFT";
                if !plain || !left_join && text(node, "join_type") != "INNER" {
                    let kind = [text(node, "ref_type"), text(node, "join_type")][usize::from(plain)].to_lowercase();
                    return Err(PlanError::not_incremental(
                        format!("inner and left joins are incremental, not {kind} joins"),
                        node,
                    ));
                }
                let first = self.scope.sources.len();
                self.join(parser, &mut node["left"])?;
                let before = self.scope.sources.len();
                if left_join && text(&node["right"], "type") != "BASE_TABLE" {
                    return Err(PlanError::not_incremental(
                        "a LEFT JOIN is incremental only if a table is on its right, not a join",
                        &node["right"],
                    ));
                }
                self.join(parser, &mut node["right"])?;
                let mut keys = Vec::new();
                for name in items(node, "using_columns").iter().filter_map(Json::as_str) {
                    // USING ignores tables that a comma separates from the join.
                    let find = |from: usize, to: usize| (from..to).find(|index| self.scope.tables[*index].has(name));
                    if let (Some(left), Some(right)) = (find(first, before), find(before, self.scope.tables.len())) {
                        let side = |index: usize| column(&[&self.scope.sources[index].alias, name]);
                        keys.push((left, side(left), side(right)));
                        self.scope.merged.push((name.to_ascii_lowercase(), left, right));
                    }
                }
                if let Some(condition) = node.get_mut("condition").filter(|tree| !tree.is_null()) {
                    self.scope.check_on(condition, first)?;
                    self.equalities(condition, before, &mut keys);
                }
                if left_join {
                    self.scope.sources[before].outer_join =
                        Some(OuterJoin::new(parser, keys, &self.scope.sources, node)?);
                }
                Ok(())
            }
            "SUBQUERY" => Err(PlanError::not_incremental(
                "a subquery is not incremental: make a view of it, and read that here",
                node,
            )),
            "EMPTY" => Err(PlanError::not_incremental("the query reads no table", node)),
            "TABLE_FUNCTION" => {
                Err(PlanError::not_incremental("a table function is not incremental: read tables", node))
            }
            other => Err(PlanError::not_incremental(
                format!("{} is not incremental: read tables", other.to_lowercase()),
                node,
            )),
        }
    }

    fn source(&mut self, node: &mut Json) -> PlanResult<()> {
        let name = text(node, "table_name").to_string();
        let relation = (self.relations)(&name)
            .ok_or_else(|| PlanError::invalid(format!("{name} is no table of the mirror"), node))?;
        let plain = ["sample", "at_clause"].iter().all(|field| node.get(field).is_none_or(Json::is_null));
        if !plain || !items(node, "column_name_alias").is_empty() {
            return Err(PlanError::not_incremental(
                "a table with a sample, an AT clause or column aliases is not incremental",
                node,
            ));
        }
        let alias = match text(node, "alias") {
            "" => name,
            alias => alias.to_string(),
        };
        let placeholder = format!("{PLACEHOLDER}{}", self.scope.sources.len());
        node["alias"] = Json::from(alias.as_str());
        rename_tables(node, &mut |_, _, _| Ok(Some(placeholder.clone())))?;
        self.scope.sources.push(Source { table: relation.name.clone(), alias, outer_join: None });
        self.scope.tables.push(relation);
        Ok(())
    }

    /// Collects the equalities between the source at `index` and a single earlier source.
    fn equalities(&self, condition: &Json, index: usize, keys: &mut Vec<(usize, Json, Json)>) {
        match text(condition, "type") {
            "CONJUNCTION_AND" => {
                items(condition, "children").iter().for_each(|part| self.equalities(part, index, keys))
            }
            // Keys are looked up without the collation, which would miss matches.
            "COMPARE_EQUAL" if !has_collation(condition) => {
                let (left, right) = (&condition["left"], &condition["right"]);
                for (outer, inner) in [(left, right), (right, left)] {
                    if let (Some(source), Some(joined)) = (self.scope.only_source(outer), self.scope.only_source(inner))
                        && source < index
                        && joined == index
                    {
                        keys.push((source, outer.clone(), inner.clone()));
                    }
                }
            }
            _ => {}
        }
    }

    fn grouping(&self, node: &Json, listed: &[Item], having: bool, distinct: bool) -> PlanResult<Grouping> {
        let expressions = items(node, "group_expressions");
        let all = groups_by_all(node);
        let has_aggregate = listed.iter().any(|item| item.is_aggregate);
        let is_grouped = all || having || !items(node, "group_sets").is_empty() || has_aggregate;
        if distinct && is_grouped {
            return Err(PlanError::not_incremental(
                "DISTINCT in a grouped query is not incremental: leave it out, or group by every column",
                node,
            ));
        }
        if distinct {
            return Ok(Grouping::By((0..listed.len()).collect()));
        }
        if all {
            // Constants are not keys: with only constants there is one group, even without rows.
            let is_key =
                |index: &usize| !listed[*index].is_aggregate && !self.scope.sources_of(&listed[*index].tree).is_empty();
            let keys: Vec<usize> = (0..listed.len()).filter(is_key).collect();
            if keys.is_empty() && !has_aggregate {
                return Err(PlanError::not_incremental(
                    "GROUP BY ALL of constants alone is not incremental: write DISTINCT",
                    node,
                ));
            }
            return Ok(Grouping::By(keys));
        }
        if !is_grouped {
            return Ok(Grouping::None);
        }
        let mut keys = Vec::new();
        for expression in expressions {
            let position =
                ordinal(expression).filter(|index| (1..=listed.len()).contains(index)).map(|index| index - 1);
            let mut resolved = expression.clone();
            let index = match position {
                Some(index) => Some(index),
                None => {
                    self.scope.check(&mut resolved)?;
                    listed.iter().position(|item| normalized(&item.tree) == normalized(&resolved))
                }
            };
            let index = index.ok_or_else(|| {
                PlanError::not_incremental(
                    "each GROUP BY expression has to be among the view's columns: select it too",
                    expression,
                )
            })?;
            if !keys.contains(&index) {
                keys.push(index);
            }
        }
        Ok(Grouping::By(keys))
    }
}

/// Returns true if the expression contains COLLATE.
fn has_collation(tree: &Json) -> bool {
    match tree {
        Json::Array(items) => items.iter().any(has_collation),
        Json::Object(fields) => text(tree, "class") == "COLLATE" || fields.values().any(has_collation),
        _ => false,
    }
}

/// The number of a `GROUP BY 1`.
fn ordinal(expression: &Json) -> Option<usize> {
    let (value, literal) = (&expression["value"], &expression["literal"]);
    match text(expression, "class") {
        "CONSTANT" if value["type"]["id"] == "INTEGER" => usize::try_from(value["value"].as_u64()?).ok(),
        "CONSTANT" if literal["kind"] == "INTEGER" => text(literal, "text").parse().ok(),
        _ => None,
    }
}
