//! One SELECT of a view: the tables it joins, its columns and its groups, or why it can't be followed.
//!
//! Followed are joins whose rows a change of one table touches by equal keys:
//!
//! ```text
//!   orders AS o                      each of its changed rows changes the joined rows that have it
//!   JOIN customers AS c ON ..        the same
//!   LEFT JOIN items AS i ON ..       its changes also make rows of o come and go that have no item: `link` finds these
//! ```

use serde_json::Value as Json;

use super::functions::Functions;
use super::scope::{Groups, Scope};
use super::source::{Link, Relation, Source};
use super::tree::{Outcome, Parser, Refusal, bare, column, items, rename_tables, text};

/// What the tables of a FROM clause are called in `Select::from`, with their numbers behind it.
pub const TOKEN: &str = "_maniac_source_";

/// A column of the result.
#[derive(Clone, Debug)]
pub struct Item {
    pub tree: Json,
    pub is_aggregate: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Grouping {
    /// Each joined row is one of the result.
    None,
    /// By the items in these places.
    By(Vec<usize>),
}

#[derive(Clone, Debug)]
pub struct Select {
    pub sources: Vec<Source>,
    /// The FROM clause, with `TOKEN`s for the tables.
    pub from: String,
    pub filter: Option<String>,
    pub from_tree: Json,
    pub filter_tree: Option<Json>,
    pub items: Vec<Item>,
    pub grouping: Grouping,
    pub having: Option<Json>,
}

/// Reads a SELECT's tree, whose tables are `relations`.
pub fn read(
    parser: &Parser<'_>,
    functions: &Functions,
    relations: &dyn Fn(&str) -> Option<Relation>,
    node: &Json,
) -> Outcome<Select> {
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
        let keys = keys.iter().map(|at| bare(&listed[*at].tree)).collect();
        reader.scope.check_having(having, &Groups { keys, by_all: groups_by_all(node) })?;
    }
    // Texts that are equal by a collation would be one row, or one group, in some statements and not in others.
    if let Some(tree) = listed.iter().map(|item| &item.tree).chain(&having).find(|tree| has_collation(tree)) {
        return Err(Refusal::new("COLLATE is followed in WHERE and ON only: take lower() of the text", tree));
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
    /// Refuses what makes rows depend on others than those of their group. Returns whether the SELECT is DISTINCT.
    fn check_clauses(&self, node: &Json) -> Outcome<bool> {
        if !items(&node["cte_map"], "map").is_empty() {
            return Err(Refusal::new("WITH is not followed: make a view of that query, and read it here", node));
        }
        let mut distinct = false;
        // A LIMIT is behind an ORDER BY, and tells more.
        for modifier in items(node, "modifiers").iter().rev() {
            match text(modifier, "type") {
                "DISTINCT_MODIFIER" if items(modifier, "distinct_on_targets").is_empty() => distinct = true,
                "DISTINCT_MODIFIER" => {
                    return Err(Refusal::new(
                        "DISTINCT ON is not followed: which row is first depends on others",
                        node,
                    ));
                }
                "ORDER_MODIFIER" => {
                    return Err(Refusal::new("ORDER BY is of no use in a view, whose rows have no order", node));
                }
                _ => return Err(Refusal::new("LIMIT is not followed: which rows are first depends on all", node)),
            }
        }
        for (field, clause) in [("qualify", "QUALIFY"), ("sample", "a sample")] {
            if let Some(tree) = node.get(field).filter(|tree| !tree.is_null()) {
                return Err(Refusal::new(format!("{clause} is not followed: it depends on all rows"), tree));
            }
        }
        if items(node, "group_sets").len() > 1 {
            return Err(Refusal::new("GROUPING SETS, ROLLUP and CUBE are not followed: make a view of each", node));
        }
        Ok(distinct)
    }

    /// Takes in a part of the FROM clause, and puts tokens in the place of its tables.
    fn join(&mut self, parser: &Parser<'_>, node: &mut Json) -> Outcome<()> {
        match text(node, "type") {
            "BASE_TABLE" => self.source(node),
            "JOIN" => {
                let plain = matches!(text(node, "ref_type"), "REGULAR" | "CROSS");
                let left_join = text(node, "join_type") == "LEFT";
                if !plain || !left_join && text(node, "join_type") != "INNER" {
                    let kind = [text(node, "ref_type"), text(node, "join_type")][usize::from(plain)].to_lowercase();
                    return Err(Refusal::new(format!("inner and left joins are followed, not {kind} joins"), node));
                }
                let first = self.scope.sources.len();
                self.join(parser, &mut node["left"])?;
                let before = self.scope.sources.len();
                if left_join && text(&node["right"], "type") != "BASE_TABLE" {
                    return Err(Refusal::new(
                        "a LEFT JOIN is followed if a table is on its right, not a join",
                        &node["right"],
                    ));
                }
                self.join(parser, &mut node["right"])?;
                let mut keys = Vec::new();
                for name in items(node, "using_columns").iter().filter_map(Json::as_str) {
                    // Tables behind a comma are no part of the join.
                    let find = |from: usize, to: usize| (from..to).find(|at| self.scope.tables[*at].has(name));
                    if let (Some(left), Some(right)) = (find(first, before), find(before, self.scope.tables.len())) {
                        let side = |at: usize| column(&[&self.scope.sources[at].alias, name]);
                        keys.push((left, side(left), side(right)));
                        self.scope.merged.push((name.to_ascii_lowercase(), left, right));
                    }
                }
                if let Some(condition) = node.get_mut("condition").filter(|tree| !tree.is_null()) {
                    self.scope.check_on(condition, first)?;
                    self.equalities(condition, before, &mut keys);
                }
                if left_join {
                    self.scope.sources[before].link = Some(Link::new(parser, keys, &self.scope.sources, node)?);
                }
                Ok(())
            }
            "SUBQUERY" => Err(Refusal::new("a subquery is not followed: make a view of it, and read that here", node)),
            "EMPTY" => Err(Refusal::new("the query reads no table", node)),
            "TABLE_FUNCTION" => Err(Refusal::new("what a function returns is not followed: read tables", node)),
            other => Err(Refusal::new(format!("{} is not followed: read tables", other.to_lowercase()), node)),
        }
    }

    fn source(&mut self, node: &mut Json) -> Outcome<()> {
        let name = text(node, "table_name").to_string();
        let relation =
            (self.relations)(&name).ok_or_else(|| Refusal::last(format!("{name} is no table of the mirror"), node))?;
        let plain = ["sample", "at_clause"].iter().all(|field| node.get(field).is_none_or(Json::is_null));
        if !plain || !items(node, "column_name_alias").is_empty() {
            return Err(Refusal::new(
                "a table is followed as it is now, with all rows and its columns' own names",
                node,
            ));
        }
        let alias = match text(node, "alias") {
            "" => name,
            alias => alias.to_string(),
        };
        let token = format!("{TOKEN}{}", self.scope.sources.len());
        node["alias"] = Json::from(alias.as_str());
        rename_tables(node, &mut |_, _, _| Ok(Some(token.clone())))?;
        self.scope.sources.push(Source { table: relation.name.clone(), alias, link: None });
        self.scope.tables.push(relation);
        Ok(())
    }

    /// Equalities between one source before `at` and the one in that place.
    fn equalities(&self, condition: &Json, at: usize, keys: &mut Vec<(usize, Json, Json)>) {
        match text(condition, "type") {
            "CONJUNCTION_AND" => items(condition, "children").iter().for_each(|part| self.equalities(part, at, keys)),
            // Without the collation, its sides would not be found by each other.
            "COMPARE_EQUAL" if !has_collation(condition) => {
                let (left, right) = (&condition["left"], &condition["right"]);
                for (outer, inner) in [(left, right), (right, left)] {
                    if let (Some(source), Some(joined)) = (self.scope.only_source(outer), self.scope.only_source(inner))
                        && source < at
                        && joined == at
                    {
                        keys.push((source, outer.clone(), inner.clone()));
                    }
                }
            }
            _ => {}
        }
    }

    fn grouping(&self, node: &Json, listed: &[Item], having: bool, distinct: bool) -> Outcome<Grouping> {
        let expressions = items(node, "group_expressions");
        let all = groups_by_all(node);
        let has_aggregate = listed.iter().any(|item| item.is_aggregate);
        let is_grouped = all || having || !items(node, "group_sets").is_empty() || has_aggregate;
        if distinct && is_grouped {
            return Err(Refusal::new(
                "DISTINCT beside groups is not followed: leave it out, or group by every column",
                node,
            ));
        }
        if distinct {
            return Ok(Grouping::By((0..listed.len()).collect()));
        }
        if all {
            // By constants alone there is one group, also without any rows.
            let is_key = |at: &usize| !listed[*at].is_aggregate && !self.scope.sources_of(&listed[*at].tree).is_empty();
            let keys: Vec<usize> = (0..listed.len()).filter(is_key).collect();
            if keys.is_empty() && !has_aggregate {
                return Err(Refusal::new("GROUP BY ALL of constants alone is not followed: write DISTINCT", node));
            }
            return Ok(Grouping::By(keys));
        }
        if !is_grouped {
            return Ok(Grouping::None);
        }
        let mut keys = Vec::new();
        for expression in expressions {
            let place = ordinal(expression).filter(|at| (1..=listed.len()).contains(at)).map(|at| at - 1);
            let mut meant = expression.clone();
            let at = match place {
                Some(at) => Some(at),
                None => {
                    self.scope.check(&mut meant)?;
                    listed.iter().position(|item| bare(&item.tree) == bare(&meant))
                }
            };
            let at = at.ok_or_else(|| {
                Refusal::new("what a view is grouped by has to be among its columns: select it too", expression)
            })?;
            if !keys.contains(&at) {
                keys.push(at);
            }
        }
        Ok(Grouping::By(keys))
    }
}

/// Whether an expression compares texts otherwise than by their letters.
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
