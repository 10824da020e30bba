//! Binds the syntax tree of a query. DuckDB has already accepted the query, so a name that is not
//! resolved here makes the query non-incremental, and not invalid.

mod expressions;
mod inputs;

use std::collections::HashMap;

use super::namespace::{Named, Namespace, lookup};
use super::query::{Expr, Grouping, Input, Limit, Operator, Select, SetOperator, SortKey};
use crate::parse::error::{PlanError, PlanResult, refuse};
use crate::parse::select::Duplicates;
use crate::parse::syntax::{
    Direction, Expression, ExpressionKind, Location, Modifier, NullOrder, Order, Query, QueryKind,
    SelectNode, SetOperation, SetOperationType, Star, WithQuery,
};
use crate::plan::planner::Planner;
use maniac_model::sql::{Name, Sql, sql};

/// Each reference to a WITH query is bound separately, so a short query can expand to very many.
const MAX_RELATIONS: usize = 5_000;

/// The context in which a name is resolved.
#[derive(Clone, Default)]
pub(crate) struct Context<'c> {
    /// The parameters of the enclosing lambdas.
    pub parameters: Vec<Name>,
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
    with_queries: Vec<(&'p WithQuery, usize)>,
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
    pub(crate) fn query(&mut self, node: &'p Query) -> PlanResult<(Select, Vec<Name>)> {
        if self.next_relation > MAX_RELATIONS {
            return refuse("the query is too large: make views of its WITH queries");
        }

        // Enter the query, and remember what to restore afterwards.
        let outer_with_queries = self.with_queries.len();
        let first = self.next_relation;
        let outer_first = std::mem::replace(&mut self.first_relation, first);
        let depth = self.scopes.len();
        self.with_queries
            .extend(node.with_queries().iter().map(|entry| (entry, depth)));

        let (mut select, names) = match &node.kind {
            QueryKind::Select(select) => self.select(select)?,
            QueryKind::SetOperation(operation) => self.set_operation(operation)?,
            _ => {
                return refuse("WITH RECURSIVE is not incremental");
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
    fn select(&mut self, node: &'p SelectNode) -> PlanResult<(Select, Vec<Name>)> {
        if node.sample.is_some() {
            return refuse("a sample is not incremental: it depends on all rows");
        }

        let (mut input, namespace) = self.input(&node.from_table)?;
        self.scopes.push(namespace);
        let mut listed = Named::new();
        for item in &node.select_list {
            listed.extend(self.item(item)?);
        }
        let (names, columns) = listed.into_iter().unzip();
        // The conditions of inner joins are treated as part of WHERE.
        let mut filter = input.take_conditions();
        filter.extend(self.conditions(node.where_clause.as_ref(), &Context::default())?);
        let mut select = Select {
            input,
            filter,
            columns,
            ..Select::default()
        };
        select.qualify = self.conditions(node.qualify.as_ref(), &Context::default())?;

        let (keys, sets) = self.group_keys(node, &select.columns)?;
        let context = Context {
            group_keys: Some(GroupKeys {
                keys: &keys,
                by_all: node.groups_by_all(),
            }),
            ..Context::default()
        };
        select.having = self.conditions(node.having.as_ref(), &context)?;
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
    fn item(&mut self, item: &'p Expression) -> PlanResult<Named> {
        if let ExpressionKind::Star(star) = &item.kind {
            return self.star(star, item.location);
        }
        let value = self.expression(item, &Context::default())?;
        // A column is named by its alias, or else by the column that it reads, or else by its text.
        let name = match (item.alias.as_str(), item.column_names().last()) {
            ("", Some(name)) => Name::from(name),
            ("", _) => self.planner.parser.expression(item)?.as_str().into(),
            (alias, _) => {
                self.scope()
                    .aliases
                    .insert(0, (alias.into(), value.clone()));
                alias.into()
            }
        };
        Ok(vec![(name, value)])
    }

    /// Expands `*` or `table.*`, and applies its EXCLUDE and REPLACE lists.
    fn star(&mut self, star: &'p Star, location: Location) -> PlanResult<Named> {
        let columns = match star.relation_name.as_str() {
            "" => Some(self.scope().columns.clone()),
            table => lookup(&self.scope().tables, table).cloned(),
        };
        let mut columns = match columns {
            Some(columns) if star.is_simple() => columns,
            _ => {
                return Err(PlanError::not_incremental(
                    "name the columns: * is incremental only with EXCLUDE and REPLACE",
                    location,
                ));
            }
        };

        for excluded in &star.exclude_list {
            columns.retain(|(name, _)| name != excluded);
        }
        for replaced in &star.replace_list {
            let replacement = self.expression(&replaced.value, &Context::default())?;
            for (name, value) in &mut columns {
                if *name == replaced.column {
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
    fn conditions(
        &mut self,
        clause: Option<&'p Expression>,
        context: &Context<'_>,
    ) -> PlanResult<Vec<Expr>> {
        match clause {
            Some(tree) => self.expression(tree, context).map(Expr::conjuncts),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the distinct group keys, and the grouping sets if there is a GROUP BY clause.
    fn group_keys(
        &mut self,
        node: &'p SelectNode,
        columns: &[Expr],
    ) -> PlanResult<(Vec<Expr>, Vec<Vec<usize>>)> {
        if node.groups_by_all() {
            // The keys are the selected values that read columns, and have no aggregate or window
            // function.
            let is_computed = |value: &Expr| value.is(Operator::Aggregate) || value.is_window();
            let keys = columns
                .iter()
                .filter(|value| !value.contains(&is_computed) && !value.columns().is_empty());
            let keys: Vec<Expr> = keys.cloned().collect();
            if keys.is_empty() && !columns.iter().any(|value| value.contains(&is_computed)) {
                let reason = "GROUP BY ALL of constants alone is not incremental: write DISTINCT";
                return refuse(reason);
            }
            let sets = vec![(0..keys.len()).collect()];
            return Ok((keys, sets));
        }

        // `indexes` maps each expression of the clause to its position among the distinct keys.
        let mut keys = Vec::new();
        let mut indexes = Vec::new();
        for tree in &node.group_expressions {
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
        if keys.len() < indexes.len() && node.group_sets.len() > 1 {
            let reason = "grouping sets that name one key in two ways are not incremental: name it in one way";
            return refuse(reason);
        }

        let key_indexes = |set: &Vec<usize>| {
            set.iter()
                .filter_map(|member| indexes.get(*member).copied())
                .collect()
        };
        let sets = node.group_sets.iter().map(key_indexes).collect();
        Ok((keys, sets))
    }

    /// Binds a set operation as a SELECT of all its columns, and leaves its namespace in `scopes`.
    fn set_operation(&mut self, node: &'p SetOperation) -> PlanResult<(Select, Vec<Name>)> {
        let operator = match node.setop_type {
            SetOperationType::Union => SetOperator::Union,
            SetOperationType::Intersect => SetOperator::Intersect,
            SetOperationType::Except => SetOperator::Except,
            _ => {
                return refuse("UNION BY NAME is not incremental: list the columns");
            }
        };

        let mut sides = Vec::new();
        flatten_union(node, &mut sides);
        let bound = sides
            .into_iter()
            .map(|side| self.query(side))
            .collect::<PlanResult<Vec<_>>>()?;
        let (inputs, names): (Vec<Select>, Vec<Vec<Name>>) = bound.into_iter().unzip();

        // The first operand names the columns.
        let id = self.new_relation();
        let names = names.into_iter().next().unwrap_or_default();
        self.scopes.push(Namespace::of_table("", id, names.clone()));
        let input = Input::SetOperation {
            id,
            operator,
            duplicates: Duplicates::of(node),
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
        node: &'p Query,
        select: &mut Select,
        names: &[Name],
    ) -> PlanResult<()> {
        for modifier in &node.modifiers {
            match modifier {
                Modifier::Distinct(modifier) => {
                    for target in &modifier.distinct_on_targets {
                        select
                            .distinct_on
                            .push(self.output(target, &select.columns, names)?);
                    }
                    select.is_distinct = select.distinct_on.is_empty();
                }
                Modifier::Order(modifier) => {
                    for order in &modifier.orders {
                        select
                            .order
                            .extend(self.sort_keys(order, &select.columns, names)?);
                    }
                }
                Modifier::Limit(modifier) if modifier.counts_rows() => {
                    let offset = self.row_count(modifier.offset.as_ref())?.unwrap_or(0);
                    select.limit = Limit {
                        count: self.row_count(modifier.limit.as_ref())?,
                        offset,
                    };
                }
                _ => {
                    return refuse("LIMIT with a percentage is not incremental");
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
    fn output(
        &mut self,
        tree: &'p Expression,
        columns: &[Expr],
        names: &[Name],
    ) -> PlanResult<Expr> {
        let by_name = match tree.column_names() {
            [name] => match lookup(&self.scope().aliases, name) {
                Some(value) => Some(value.clone()),
                None => names
                    .iter()
                    .position(|column_name| column_name == name)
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
        order: &'p Order,
        columns: &[Expr],
        names: &[Name],
    ) -> PlanResult<Vec<SortKey>> {
        let direction = match order.direction {
            Direction::Ascending => " ASC",
            Direction::Descending => " DESC",
            Direction::Other(_) => "",
        };
        let nulls = match order.null_order {
            NullOrder::First => " NULLS FIRST",
            NullOrder::Last => " NULLS LAST",
            NullOrder::Other(_) => "",
        };
        let mut tree = &order.expression;
        let mut options = sql!("{direction}{nulls}");
        if let ExpressionKind::Collate(collate) = &tree.kind {
            // The collation belongs to the key's options, so that the key itself can be a position
            // or an alias.
            let template = self.template(tree, &[&collate.child])?;
            let collation = template
                .split_once(" COLLATE ")
                .map_or("", |(_, collation)| collation);
            tree = &collate.child;
            options = sql!(" COLLATE {}{options}", Sql::unchecked(collation));
        }

        // DuckDB parses `ORDER BY ALL` as `ORDER BY COLUMNS(*)`.
        let is_all = match &tree.kind {
            ExpressionKind::Star(star) => star.is_columns && star.expr.is_none(),
            _ => false,
        };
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
    fn row_count(&mut self, clause: Option<&'p Expression>) -> PlanResult<Option<u64>> {
        let Some(tree) = clause else {
            return Ok(None);
        };
        let value = self.expression(tree, &Context::default())?;
        let printed = self.planner.parser.expression(tree)?;
        if value.contains(&Expr::is_subquery) || value.reads_clock() || !value.columns().is_empty()
        {
            return Err(PlanError::not_incremental(
                "LIMIT and OFFSET are incremental only with constants",
                tree.location,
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
fn by_position(tree: &Expression, columns: &[Expr]) -> Option<Expr> {
    columns.get(tree.ordinal()?.checked_sub(1)?).cloned()
}

/// Collects the operands of a set operation, and those of nested unions of the same kind.
fn flatten_union<'n>(node: &'n SetOperation, sides: &mut Vec<&'n Query>) {
    for side in node.operands() {
        if node.setop_type == SetOperationType::Union
            && let Some(union) = side.as_plain_union()
            && union.setop_all == node.setop_all
        {
            flatten_union(union, sides);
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
