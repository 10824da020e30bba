//! Analyzes one SELECT that is a single step: its joins, select list and grouping. A query that is
//! rejected here is decomposed into such steps.
//!
//! Inner joins and LEFT JOINs are incremental. A LEFT JOIN needs an equality condition, by which
//! maintenance finds the left rows that gain their first match or lose their last.

use serde_json::Value as Json;

use super::error::{PlanError, PlanResult};
use super::from_item::{Equality, FromItem, OuterJoin, Relation, Size};
use super::functions::{Functions, lateral_columns};
use super::parser::Parser;
use super::scope::{Groups, Scope};
use super::tree::{column, has_collation, items, normalized, rename_tables, text};
use maniac_model::sql::Sql;

/// The prefix of the numbered names that stand for tables in the SQL of a plan.
pub(crate) const PLACEHOLDER: &str = "_maniac_source_";
/// The reason for refusing a stored value that has a collation.
pub(crate) const STORED_COLLATION: &str =
    "COLLATE is incremental in WHERE and ON only: take lower() of the text";

/// A column of the result.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub tree: Json,
    pub is_aggregate: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Grouping {
    /// The query is not grouped.
    None,
    /// The query is grouped by the select items at these indexes.
    By(Vec<usize>),
}

/// A SELECT whose columns are all qualified with the aliases of its sources.
#[derive(Clone, Debug)]
pub(crate) struct Select {
    pub sources: Vec<FromItem>,
    /// The FROM clause, with a `PLACEHOLDER` for each table.
    pub from: Sql,
    pub filter: Option<Sql>,
    pub from_tree: Json,
    pub filter_tree: Option<Json>,
    pub items: Vec<Item>,
    pub grouping: Grouping,
    pub having: Option<Json>,
    /// True if a changed row may have to be joined with all rows of another table.
    pub is_cross_join: bool,
}

/// Analyzes the tree of a SELECT. `relations` resolves its table names.
pub(crate) fn read(
    parser: &Parser<'_>,
    functions: &Functions,
    relations: &dyn Fn(&str) -> Option<Relation>,
    node: &Json,
) -> PlanResult<Select> {
    let mut reader = Reader {
        relations,
        scope: Scope::new(functions),
    };
    let distinct = reader.check_clauses(node)?;
    let mut from = node.get("from_table").cloned().unwrap_or_default();
    reader.join(parser, &mut from)?;

    // Resolve the select list, whose aliases the other clauses may use.
    let mut listed = Vec::new();
    for tree in items(node, "select_list") {
        for mut tree in reader.scope.expand(tree)? {
            reader.scope.check(&mut tree)?;
            reader.scope.name(&tree);
            listed.push(Item {
                is_aggregate: reader.scope.has_aggregate(&tree),
                tree,
            });
        }
    }

    let clause = |name: &str| node.get(name).filter(|tree| !tree.is_null()).cloned();
    let mut filter = clause("where_clause");
    let mut having = clause("having");
    if let Some(tree) = &mut filter {
        reader.scope.check(tree)?;
    }
    let grouping = reader.grouping(node, &listed, having.is_some(), distinct)?;
    if let (Some(having), Grouping::By(keys)) = (&mut having, &grouping) {
        let keys = keys
            .iter()
            .map(|index| normalized(&listed[*index].tree))
            .collect();
        let groups = Groups {
            keys,
            by_all: groups_by_all(node),
        };
        reader.scope.check_having(having, &groups)?;
    }

    // Strings that are equal under a collation would be grouped in some statements only, so refuse
    // a collation in anything that is stored or grouped.
    if let Some(tree) = listed
        .iter()
        .map(|item| &item.tree)
        .chain(&having)
        .find(|tree| has_collation(tree))
    {
        return Err(PlanError::not_incremental(STORED_COLLATION, tree));
    }

    let conditions: Vec<&Json> = join_conditions(&from).into_iter().chain(&filter).collect();
    // The query is a cross join if its conditions do not connect all tables. That is harmless if
    // each of them has a single row.
    let is_cross_join = !reader.scope.is_connected(&conditions)
        && reader
            .scope
            .tables
            .iter()
            .any(|table| table.size != Size::OneRow);
    // With more than two tables, DuckDB chooses an order of joins, and must do so by the
    // equalities.
    if !is_cross_join && reader.scope.sources.len() > 2 {
        for tree in filter.iter_mut().chain([&mut from]) {
            reader.hide_inequalities(parser, tree)?;
        }
    }

    let filter_text = match &filter {
        Some(tree) => Some(parser.expression(tree)?),
        None => None,
    };
    let from_text = parser.tables(&from)?;
    Ok(Select {
        sources: reader.scope.sources,
        from: from_text,
        filter: filter_text,
        from_tree: from,
        filter_tree: filter,
        items: listed,
        grouping,
        having,
        is_cross_join,
    })
}

fn join_conditions(from: &Json) -> Vec<&Json> {
    match text(from, "type") {
        "JOIN" => [
            join_conditions(&from["left"]),
            join_conditions(&from["right"]),
            vec![&from["condition"]],
        ]
        .concat(),
        _ => Vec::new(),
    }
}

/// Returns true for GROUP BY ALL.
pub(crate) fn groups_by_all(node: &Json) -> bool {
    text(node, "aggregate_handling") == "FORCE_AGGREGATES"
}

struct Reader<'r> {
    relations: &'r dyn Fn(&str) -> Option<Relation>,
    scope: Scope<'r>,
}

impl Reader<'_> {
    /// Rejects clauses that make a row depend on other groups. Returns true for SELECT DISTINCT.
    fn check_clauses(&self, node: &Json) -> PlanResult<bool> {
        let is_distinct = |modifier: &Json| {
            text(modifier, "type") == "DISTINCT_MODIFIER"
                && items(modifier, "distinct_on_targets").is_empty()
        };
        let modifiers = items(node, "modifiers");
        let is_plain = items(&node["cte_map"], "map").is_empty()
            && modifiers.iter().all(is_distinct)
            && ["qualify", "sample"]
                .iter()
                .all(|field| node[field].is_null())
            && items(node, "group_sets").len() <= 1;
        if is_plain {
            // The only modifier that a plain query can have is DISTINCT.
            Ok(!modifiers.is_empty())
        } else {
            Err(PlanError::needs_steps())
        }
    }

    /// Records the sources in a node of the FROM clause, and replaces them with placeholders.
    fn join(&mut self, parser: &Parser<'_>, node: &mut Json) -> PlanResult<()> {
        match text(node, "type") {
            "BASE_TABLE" => self.source(node),
            "TABLE_FUNCTION" => self.function(node),
            "JOIN" => self.binary_join(parser, node),
            _ => Err(PlanError::needs_steps()),
        }
    }

    /// Records both sides of a JOIN node. For a LEFT JOIN, it also records the equalities.
    fn binary_join(&mut self, parser: &Parser<'_>, node: &mut Json) -> PlanResult<()> {
        let is_regular = matches!(text(node, "ref_type"), "REGULAR" | "CROSS");
        let is_left_join = text(node, "join_type") == "LEFT";
        if !is_regular || (!is_left_join && text(node, "join_type") != "INNER") {
            return Err(PlanError::needs_steps());
        }

        let first_left = self.scope.sources.len();
        self.join(parser, &mut node["left"])?;
        let first_right = self.scope.sources.len();
        // The changes of a LEFT JOIN can be computed only if its right side is one table.
        if is_left_join && text(&node["right"], "type") != "BASE_TABLE" {
            return Err(PlanError::needs_steps());
        }
        self.join(parser, &mut node["right"])?;

        // Collect the equalities of USING and ON.
        let mut keys = Vec::new();
        for name in items(node, "using_columns").iter().filter_map(Json::as_str) {
            // USING ignores tables that a comma separates from the join, so search only its sides.
            let has_column = |index: &usize| self.scope.tables[*index].has(name);
            if let Some(left) = (first_left..first_right).find(has_column)
                && let Some(right) = (first_right..self.scope.tables.len()).find(has_column)
            {
                let side = |index: usize| column(&[&self.scope.sources[index].alias, name]);
                keys.push(Equality {
                    source: left,
                    sides: [side(left), side(right)],
                    is_null_safe: false,
                });
                self.scope
                    .merged
                    .push((name.to_ascii_lowercase(), left, right));
            }
        }
        if let Some(condition) = node.get_mut("condition").filter(|tree| !tree.is_null()) {
            self.scope.check_on(condition, first_left)?;
            self.equalities(condition, first_right, &mut keys);
        }

        if is_left_join {
            let outer_join = OuterJoin::new(parser, keys, &self.scope.sources, node)?;
            self.scope.sources[first_right].outer_join = Some(outer_join);
        }
        Ok(())
    }

    /// Records a table function that reads the sources before it.
    fn function(&mut self, node: &mut Json) -> PlanResult<()> {
        let columns = lateral_columns(node).ok_or_else(PlanError::needs_steps)?;
        self.scope.check(&mut node["function"])?;
        let alias = text(node, "alias").to_string();
        // A function of constants alone becomes a step of its own.
        if alias.is_empty() || self.scope.sources_of(&node["function"]).is_empty() {
            return Err(PlanError::needs_steps());
        }
        self.scope.sources.push(FromItem {
            table: String::new(),
            alias,
            outer_join: None,
        });
        self.scope.tables.push(Relation {
            name: String::new(),
            columns,
            from: None,
            size: Size::Table,
        });
        Ok(())
    }

    /// Records a table, and replaces its name with a placeholder.
    fn source(&mut self, node: &mut Json) -> PlanResult<()> {
        let name = text(node, "table_name").to_string();
        let relation = (self.relations)(&name)
            .ok_or_else(|| PlanError::invalid(format!("{name} is no table of the mirror"), node))?;
        let plain = ["sample", "at_clause"]
            .iter()
            .all(|field| node.get(field).is_none_or(Json::is_null));
        if !plain || !items(node, "column_name_alias").is_empty() {
            return Err(PlanError::needs_steps());
        }
        let alias = match text(node, "alias") {
            "" => name,
            alias => alias.to_string(),
        };
        let placeholder = format!("{PLACEHOLDER}{}", self.scope.sources.len());
        node["alias"] = Json::from(alias.as_str());
        // The node is a single table, which is renamed whatever its name is.
        rename_tables(node, &mut |_, _, _| Ok(Some(placeholder.clone())))?;
        self.scope.sources.push(FromItem {
            table: relation.name.clone(),
            alias,
            outer_join: None,
        });
        self.scope.tables.push(relation);
        Ok(())
    }

    /// Wraps the inequalities between two tables in `coalesce`, so that DuckDB joins by equalities
    /// and filters afterwards. Its estimates in a writing transaction are so poor that it may join
    /// two large tables by an inequality alone (findings/duckdb-uncommitted-cardinality.sh).
    fn hide_inequalities(&self, parser: &Parser<'_>, tree: &mut Json) -> PlanResult<()> {
        let table = |side: &str| self.scope.only_source(&tree[side]);
        match text(tree, "type") {
            "JOIN" => {
                // The condition of an outer join also decides which rows are unmatched, and stays
                // as it is.
                let parts: &[&str] = if text(tree, "join_type") == "INNER" {
                    &["left", "right", "condition"]
                } else {
                    &["left"]
                };
                for part in parts.iter() {
                    self.hide_inequalities(parser, &mut tree[*part])?;
                }
            }
            "CONJUNCTION_AND" => {
                for part in tree["children"].as_array_mut().into_iter().flatten() {
                    self.hide_inequalities(parser, part)?;
                }
            }
            "COMPARE_EQUAL" | "COMPARE_NOT_DISTINCT_FROM" => {}
            _ if text(tree, "class") == "COMPARISON"
                && table("left")
                    .zip(table("right"))
                    .is_some_and(|(left, right)| left != right) =>
            {
                // Parse a call as a pattern, and put the comparison in place of its NULL.
                let mut hidden =
                    parser.read("SELECT coalesce(NULL, false)")?["node"]["select_list"][0].take();
                hidden["children"][0] = tree.take();
                *tree = hidden;
            }
            _ => {}
        }
        Ok(())
    }

    /// Collects the equalities between the source at `index` and a single earlier source.
    fn equalities(&self, condition: &Json, index: usize, keys: &mut Vec<Equality>) {
        match text(condition, "type") {
            "CONJUNCTION_AND" => {
                for part in items(condition, "children") {
                    self.equalities(part, index, keys);
                }
            }
            // Keys are looked up without the collation, which would miss matches. An equality with
            // a collation is therefore no key.
            comparison @ ("COMPARE_EQUAL" | "COMPARE_NOT_DISTINCT_FROM")
                if !has_collation(condition) =>
            {
                let left = &condition["left"];
                let right = &condition["right"];
                for (outer, inner) in [(left, right), (right, left)] {
                    if let Some(source) = self.scope.only_source(outer)
                        && let Some(joined) = self.scope.only_source(inner)
                        && source < index
                        && joined == index
                    {
                        keys.push(Equality {
                            source,
                            sides: [outer.clone(), inner.clone()],
                            is_null_safe: comparison != "COMPARE_EQUAL",
                        });
                    }
                }
            }
            _ => {}
        }
    }

    /// Finds the select items by which the query is grouped. DISTINCT groups by all of them.
    fn grouping(
        &self,
        node: &Json,
        listed: &[Item],
        has_having: bool,
        is_distinct: bool,
    ) -> PlanResult<Grouping> {
        let expressions = items(node, "group_expressions");
        let by_all = groups_by_all(node);
        let has_aggregate = listed.iter().any(|item| item.is_aggregate);
        let is_grouped =
            by_all || has_having || !items(node, "group_sets").is_empty() || has_aggregate;
        if is_distinct && is_grouped {
            return Err(PlanError::needs_steps());
        }
        if is_distinct {
            return Ok(Grouping::By((0..listed.len()).collect()));
        }
        if by_all {
            // Constants are not keys: with only constants there is one group, even without rows.
            let is_key = |index: &usize| {
                !listed[*index].is_aggregate
                    && !self.scope.sources_of(&listed[*index].tree).is_empty()
            };
            let keys: Vec<usize> = (0..listed.len()).filter(is_key).collect();
            if keys.is_empty() && !has_aggregate {
                return Err(PlanError::needs_steps());
            }
            return Ok(Grouping::By(keys));
        }
        if !is_grouped {
            return Ok(Grouping::None);
        }

        // Each expression of GROUP BY must be a select item, by its position or by its value.
        let mut keys = Vec::new();
        for expression in expressions {
            let position = ordinal(expression)
                .filter(|index| (1..=listed.len()).contains(index))
                .map(|index| index - 1);
            let index = match position {
                Some(index) => Some(index),
                None => {
                    let mut resolved = expression.clone();
                    self.scope.check(&mut resolved)?;
                    listed
                        .iter()
                        .position(|item| normalized(&item.tree) == normalized(&resolved))
                }
            };
            let index = index.ok_or_else(PlanError::needs_steps)?;
            if !keys.contains(&index) {
                keys.push(index);
            }
        }
        Ok(Grouping::By(keys))
    }
}

/// Returns the number in `GROUP BY 1`, or `None` for any other expression.
pub(crate) fn ordinal(expression: &Json) -> Option<usize> {
    let value = &expression["value"];
    let literal = &expression["literal"];
    // Versions of DuckDB store a constant as either `value` or `literal`.
    match text(expression, "class") {
        "CONSTANT" if value["type"]["id"] == "INTEGER" => {
            usize::try_from(value["value"].as_u64()?).ok()
        }
        "CONSTANT" if literal["kind"] == "INTEGER" => text(literal, "text").parse().ok(),
        _ => None,
    }
}
