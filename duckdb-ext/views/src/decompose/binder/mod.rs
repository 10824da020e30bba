//! Binds the syntax tree of a query. DuckDB has already accepted the query, so a name that is not
//! resolved here makes the query non-incremental, and not invalid.

mod expressions;
mod inputs;

use std::collections::HashMap;

use serde_json::Value as Json;

use super::namespace::{Named, Namespace, lookup};
use super::query::{Expr, Grouping, Input, Limit, Operator, Select, SetOperator, SortKey};
use crate::parse::error::{PlanError, PlanResult};
use crate::parse::select::{groups_by_all, ordinal};
use crate::parse::tree::{items, operands, text};
use crate::plan::planner::Planner;
use maniac_model::sql::{Sql, sql};

/// Each reference to a WITH query is bound separately, so a short query can expand to very many.
const MAX_RELATIONS: usize = 5_000;

/// The context in which a name is resolved.
#[derive(Clone, Default)]
pub(crate) struct Context<'c> {
    /// The parameters of the enclosing lambdas.
    pub parameters: Vec<String>,
    /// Present only in HAVING, outside its aggregates.
    pub group_keys: Option<GroupKeys<'c>>,
}

/// The keys of the GROUP BY clause that a HAVING clause belongs to.
#[derive(Clone, Copy)]
pub(crate) struct GroupKeys<'c> {
    pub keys: &'c [Expr],
    /// True if the clause is `GROUP BY ALL`.
    pub by_all: bool,
}

/// *Binds* one query: turns its syntax tree into a [`Select`], in which each name is a column of a
/// numbered relation. The relations are numbered in the order of their appearance.
pub(crate) struct Binder<'p> {
    planner: &'p Planner<'p>,
    /// True if a name such as `current_date` may stand for the current time.
    allows_clock: bool,
    /// The namespaces of the enclosing queries, the innermost one last.
    scopes: Vec<Namespace>,
    /// The visible WITH queries, each with the number of scopes that it sees.
    with_queries: Vec<(&'p Json, usize)>,
    /// The first relation of the innermost SELECT.
    first_relation: usize,
    next_relation: usize,
    /// The printed templates of calls, by their trees.
    templates: HashMap<String, Sql>,
}

impl<'p> Binder<'p> {
    pub(crate) fn new(planner: &'p Planner<'p>, allows_clock: bool) -> Binder<'p> {
        Binder {
            planner,
            allows_clock,
            scopes: Vec::new(),
            with_queries: Vec::new(),
            first_relation: 0,
            next_relation: 0,
            templates: HashMap::new(),
        }
    }

    pub(crate) fn relation_count(&self) -> usize {
        self.next_relation
    }

    fn new_relation(&mut self) -> usize {
        self.next_relation += 1;
        self.next_relation - 1
    }

    /// Binds a query node, and returns it with the names of its columns.
    pub(crate) fn query(&mut self, node: &'p Json) -> PlanResult<(Select, Vec<String>)> {
        if self.next_relation > MAX_RELATIONS {
            return Err(PlanError::not_incremental(
                "the query is too large: make views of its WITH queries",
                node,
            ));
        }

        // Enter the query, and remember what to restore afterwards.
        let outer_with_queries = self.with_queries.len();
        let first = self.next_relation;
        let outer_first = std::mem::replace(&mut self.first_relation, first);
        let depth = self.scopes.len();
        self.with_queries.extend(
            items(&node["cte_map"], "map")
                .iter()
                .map(|entry| (entry, depth)),
        );

        let (mut select, names) = match text(node, "type") {
            "SELECT_NODE" => self.select(node)?,
            "SET_OPERATION_NODE" => self.set_operation(node)?,
            _ => {
                return Err(PlanError::not_incremental(
                    "WITH RECURSIVE is not incremental",
                    node,
                ));
            }
        };
        self.modifiers(node, &mut select, &names)?;
        // After GROUP BY, an expression that equals a key reads that key instead of the input rows.
        if let Some(Grouping { id, keys, .. }) = select.grouping.clone() {
            for result in select.results_mut() {
                refer_to_keys(result, id, &keys);
            }
        }

        // Return to the enclosing query.
        self.scopes.truncate(depth);
        self.with_queries.truncate(outer_with_queries);
        select.relations = first..self.next_relation;
        self.first_relation = outer_first;
        Ok((select, names))
    }

    /// Binds a SELECT without its modifiers, and leaves its namespace in `scopes`.
    fn select(&mut self, node: &'p Json) -> PlanResult<(Select, Vec<String>)> {
        if !node["sample"].is_null() {
            return Err(PlanError::not_incremental(
                "a sample is not incremental: it depends on all rows",
                node,
            ));
        }

        let (mut input, namespace) = self.input(&node["from_table"])?;
        self.scopes.push(namespace);
        let mut listed = Named::new();
        for item in items(node, "select_list") {
            listed.extend(self.item(item)?);
        }
        let (names, columns) = listed.into_iter().unzip();
        // The conditions of inner joins are treated as part of WHERE.
        let mut filter = input.take_conditions();
        filter.extend(self.conditions(&node["where_clause"], &Context::default())?);
        let mut select = Select {
            input,
            filter,
            columns,
            ..Select::default()
        };
        select.qualify = self.conditions(&node["qualify"], &Context::default())?;

        let (keys, sets) = self.group_keys(node, &select.columns)?;
        let context = Context {
            group_keys: Some(GroupKeys {
                keys: &keys,
                by_all: groups_by_all(node),
            }),
            ..Context::default()
        };
        select.having = self.conditions(&node["having"], &context)?;
        if !sets.is_empty() || !select.having.is_empty() {
            // HAVING without GROUP BY makes one group of all rows.
            let sets = if sets.is_empty() {
                vec![Vec::new()]
            } else {
                sets
            };
            select.grouping = Some(Grouping {
                id: self.new_relation(),
                keys,
                sets,
            });
        }
        Ok((select, names))
    }

    /// Binds an item of the select list, which is several columns if it is `*`.
    fn item(&mut self, item: &'p Json) -> PlanResult<Named> {
        if text(item, "class") == "STAR" {
            return self.star(item);
        }
        let value = self.expression(item, &Context::default())?;
        // A column is named by its alias, or else by the column that it reads, or else by its text.
        let name = match (text(item, "alias"), items(item, "column_names").last()) {
            ("", Some(Json::String(name))) => name.clone(),
            ("", _) => self.planner.parser.expression(item)?.into(),
            (alias, _) => {
                self.scope()
                    .aliases
                    .insert(0, (alias.to_string(), value.clone()));
                alias.to_string()
            }
        };
        Ok(vec![(name, value)])
    }

    /// Expands `*` or `table.*`, and applies its EXCLUDE and REPLACE lists.
    fn star(&mut self, star: &'p Json) -> PlanResult<Named> {
        // The field `columns` is true for `COLUMNS(...)`.
        let is_plain = items(star, "qualified_exclude_list").is_empty()
            && items(star, "rename_list").is_empty()
            && star["columns"] != true;
        let columns = match text(star, "relation_name") {
            "" => Some(self.scope().columns.clone()),
            table => lookup(&self.scope().tables, table).cloned(),
        };
        let mut columns = match columns {
            Some(columns) if is_plain => columns,
            _ => {
                return Err(PlanError::not_incremental(
                    "name the columns: * is incremental only with EXCLUDE and REPLACE",
                    star,
                ));
            }
        };

        for excluded in items(star, "exclude_list").iter().filter_map(Json::as_str) {
            columns.retain(|(name, _)| !name.eq_ignore_ascii_case(excluded));
        }
        for replaced in items(star, "replace_list") {
            let replacement = self.expression(&replaced["value"], &Context::default())?;
            for (name, value) in &mut columns {
                if name.eq_ignore_ascii_case(text(replaced, "key")) {
                    *value = replacement.clone();
                }
            }
        }
        Ok(columns)
    }

    fn scope(&mut self) -> &mut Namespace {
        self.scopes
            .last_mut()
            .expect("a SELECT pushes its namespace before it binds its clauses")
    }

    /// Binds an optional clause, and splits it at its ANDs.
    fn conditions(&mut self, tree: &'p Json, context: &Context<'_>) -> PlanResult<Vec<Expr>> {
        if tree.is_null() {
            Ok(Vec::new())
        } else {
            self.expression(tree, context).map(Expr::conjuncts)
        }
    }

    /// Returns the distinct group keys, and the grouping sets if there is a GROUP BY clause.
    fn group_keys(
        &mut self,
        node: &'p Json,
        columns: &[Expr],
    ) -> PlanResult<(Vec<Expr>, Vec<Vec<usize>>)> {
        if groups_by_all(node) {
            // The keys are the selected values that read columns, and have no aggregate or window
            // function.
            let is_computed = |value: &Expr| value.is(Operator::Aggregate) || value.is_window();
            let keys = columns
                .iter()
                .filter(|value| !value.contains(&is_computed) && !value.columns().is_empty());
            let keys: Vec<Expr> = keys.cloned().collect();
            if keys.is_empty() && !columns.iter().any(|value| value.contains(&is_computed)) {
                let reason = "GROUP BY ALL of constants alone is not incremental: write DISTINCT";
                return Err(PlanError::not_incremental(reason, node));
            }
            let sets = vec![(0..keys.len()).collect()];
            return Ok((keys, sets));
        }

        // `indexes` maps each expression of the clause to its position among the distinct keys.
        let mut keys = Vec::new();
        let mut indexes = Vec::new();
        for tree in items(node, "group_expressions") {
            let key = match by_position(tree, columns) {
                Some(column) => column,
                None => self.expression(tree, &Context::default())?,
            };
            if let Some(index) = keys.iter().position(|earlier| *earlier == key) {
                indexes.push(index);
            } else {
                indexes.push(keys.len());
                keys.push(key);
            }
        }
        // DuckDB keeps equal keys apart, so that one of them can be NULL while the other is not.
        // They have been merged here, so refuse them if there are several grouping sets.
        if keys.len() < indexes.len() && items(node, "group_sets").len() > 1 {
            let reason = "grouping sets that name one key in two ways are not incremental: name it in one way";
            return Err(PlanError::not_incremental(reason, node));
        }

        let key_indexes = |set: &Json| {
            let members = set
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Json::as_u64);
            members
                .filter_map(|member| indexes.get(member as usize).copied())
                .collect()
        };
        let sets = items(node, "group_sets").iter().map(key_indexes).collect();
        Ok((keys, sets))
    }

    /// Binds a set operation as a SELECT of all its columns, and leaves its namespace in `scopes`.
    fn set_operation(&mut self, node: &'p Json) -> PlanResult<(Select, Vec<String>)> {
        let operator = match text(node, "setop_type") {
            "UNION" => SetOperator::Union,
            "INTERSECT" => SetOperator::Intersect,
            "EXCEPT" => SetOperator::Except,
            _ => {
                return Err(PlanError::not_incremental(
                    "UNION BY NAME is not incremental: list the columns",
                    node,
                ));
            }
        };

        let mut sides = Vec::new();
        flatten_union(node, &mut sides);
        let bound = sides
            .into_iter()
            .map(|side| self.query(side))
            .collect::<PlanResult<Vec<_>>>()?;
        let (inputs, names): (Vec<Select>, Vec<Vec<String>>) = bound.into_iter().unzip();

        // The first operand names the columns.
        let id = self.new_relation();
        let names = names.into_iter().next().unwrap_or_default();
        self.scopes.push(Namespace::of_table("", id, names.clone()));
        let input = Input::SetOperation {
            id,
            operator,
            is_all: node["setop_all"] == true,
            inputs,
        };
        let columns = (0..names.len())
            .map(|index| Expr::column(id, index))
            .collect();
        let select = Select {
            input,
            columns,
            ..Select::default()
        };
        Ok((select, names))
    }

    /// Binds DISTINCT, ORDER BY and LIMIT. An aggregate in any clause makes the query grouped.
    fn modifiers(
        &mut self,
        node: &'p Json,
        select: &mut Select,
        names: &[String],
    ) -> PlanResult<()> {
        for modifier in items(node, "modifiers") {
            match text(modifier, "type") {
                "DISTINCT_MODIFIER" => {
                    for target in items(modifier, "distinct_on_targets") {
                        select
                            .distinct_on
                            .push(self.output(target, &select.columns, names)?);
                    }
                    select.is_distinct = select.distinct_on.is_empty();
                }
                "ORDER_MODIFIER" => {
                    for order in items(modifier, "orders") {
                        select
                            .order
                            .extend(self.sort_keys(order, &select.columns, names)?);
                    }
                }
                "LIMIT_MODIFIER" if ["", "ROW_COUNT"].contains(&text(modifier, "limit_type")) => {
                    let offset = self.row_count(&modifier["offset"])?.unwrap_or(0);
                    select.limit = Limit {
                        count: self.row_count(&modifier["limit"])?,
                        offset,
                    };
                }
                _ => {
                    return Err(PlanError::not_incremental(
                        "LIMIT with a percentage is not incremental",
                        node,
                    ));
                }
            }
        }

        // Without GROUP BY, all rows form one group, which is one grouping set without keys.
        if select.grouping.is_none()
            && !select
                .find(&|value| value.is(Operator::Aggregate))
                .is_empty()
        {
            select.grouping = Some(Grouping {
                id: self.new_relation(),
                keys: Vec::new(),
                sets: vec![Vec::new()],
            });
        }
        Ok(())
    }

    /// Binds an expression of ORDER BY or DISTINCT ON, where a position or an alias comes first.
    fn output(&mut self, tree: &'p Json, columns: &[Expr], names: &[String]) -> PlanResult<Expr> {
        let by_name = match items(tree, "column_names") {
            [Json::String(name)] => match lookup(&self.scope().aliases, name) {
                Some(value) => Some(value.clone()),
                None => names
                    .iter()
                    .position(|column_name| column_name.eq_ignore_ascii_case(name))
                    .map(|index| columns[index].clone()),
            },
            _ => None,
        };
        match by_position(tree, columns).or(by_name) {
            Some(column) => Ok(column),
            None => self.expression(tree, &Context::default()),
        }
    }

    /// Binds one entry of ORDER BY, which is several keys for `ORDER BY ALL`.
    fn sort_keys(
        &mut self,
        order: &'p Json,
        columns: &[Expr],
        names: &[String],
    ) -> PlanResult<Vec<SortKey>> {
        let direction = match text(order, "type") {
            "ASCENDING" => " ASC",
            "DESCENDING" => " DESC",
            _ => "",
        };
        let nulls = match text(order, "null_order").replace('_', " ").as_str() {
            "NULLS FIRST" => " NULLS FIRST",
            "NULLS LAST" => " NULLS LAST",
            _ => "",
        };
        let mut tree = &order["expression"];
        let mut options = sql!("{direction}{nulls}");
        if text(tree, "class") == "COLLATE" {
            // The collation belongs to the key's options, so that the key itself can be a position
            // or an alias.
            let template = self.template(tree, &[&tree["child"]])?;
            let collation = template
                .split_once(" COLLATE ")
                .map_or("", |(_, collation)| collation);
            tree = &tree["child"];
            options = sql!(" COLLATE {}{options}", Sql::unchecked(collation));
        }

        // DuckDB parses `ORDER BY ALL` as `ORDER BY COLUMNS(*)`.
        let is_all =
            text(tree, "class") == "STAR" && tree["columns"] == true && tree["expr"].is_null();
        let values = if is_all {
            columns.to_vec()
        } else {
            vec![self.output(tree, columns, names)?]
        };
        Ok(values
            .into_iter()
            .map(|value| SortKey {
                value,
                options: options.clone(),
            })
            .collect())
    }

    /// Evaluates the argument of LIMIT or OFFSET. NULL means no limit.
    fn row_count(&mut self, tree: &'p Json) -> PlanResult<Option<u64>> {
        if tree.is_null() {
            return Ok(None);
        }
        let value = self.expression(tree, &Context::default())?;
        let printed = self.planner.parser.expression(tree)?;
        if value.contains(&Expr::is_subquery) || value.reads_clock() || !value.columns().is_empty()
        {
            return Err(PlanError::not_incremental(
                "LIMIT and OFFSET are incremental only with constants",
                tree,
            ));
        }
        let count = self
            .planner
            .executor
            .value(&sql!("SELECT CAST({printed} AS BIGINT)::VARCHAR"))?;
        Ok(count.and_then(|count| count.parse().ok()))
    }
}

/// Resolves the 1 of `GROUP BY 1` or `ORDER BY 1`.
fn by_position(tree: &Json, columns: &[Expr]) -> Option<Expr> {
    columns.get(ordinal(tree)?.checked_sub(1)?).cloned()
}

/// Collects the operands of a set operation, and those of nested unions of the same kind.
fn flatten_union<'n>(node: &'n Json, sides: &mut Vec<&'n Json>) {
    for side in operands(node) {
        let is_same_union = text(node, "setop_type") == "UNION"
            && text(side, "setop_type") == "UNION"
            && side["setop_all"] == node["setop_all"];
        let has_clauses =
            !items(side, "modifiers").is_empty() || !items(&side["cte_map"], "map").is_empty();
        if is_same_union && !has_clauses {
            flatten_union(side, sides);
        } else {
            sides.push(side);
        }
    }
}

/// Replaces the group keys outside aggregates with columns of the relation `id`.
fn refer_to_keys(value: &mut Expr, id: usize, keys: &[Expr]) {
    let key_column = |value: &Expr| {
        let index = keys.iter().position(|key| key == value)?;
        Some(Expr::column(id, index))
    };
    if let Some(column) = key_column(value) {
        *value = column;
        return;
    }
    if value.is(Operator::Aggregate) {
        return;
    }

    // Constants within an expression stay as they are, even if they equal a key.
    for argument in value.arguments_mut() {
        if !argument.is(Operator::Literal) {
            refer_to_keys(argument, id, keys);
        }
    }
    if let Expr::Subquery(subquery) = value {
        subquery.select.rewrite(&mut |inner| {
            let column = key_column(inner)?;
            if inner.columns().is_empty() {
                None
            } else {
                Some(column)
            }
        });
    }
}
