//! Analyzes one SELECT that is a single step: its joins, select list and grouping. A query that is
//! rejected here is decomposed into such steps.
//!
//! Inner joins and LEFT JOINs are incremental. A LEFT JOIN needs an equality condition, by which
//! maintenance finds the left rows that gain their first match or lose their last.

use super::error::{PlanError, PlanResult};
use super::from_item::{Equality, FromItem, OuterJoin, Relation, Size};
use super::functions::{Functions, lateral_function};
use super::parser::Parser;
use super::scope::{Groups, Scope, UsingColumn};
use super::syntax::{
    Expression, ExpressionKind, JoinNode, JoinStyle, JoinType, Location, Modifier, Operation,
    Query, QueryKind, SelectNode, SetOperation, TableKind, TableRef,
};
use super::tree::{has_collation, normalized};
use maniac_model::sql::{Name, Sql};

/// The prefix of the numbered names that stand for tables in the SQL of a plan.
pub(crate) const PLACEHOLDER: &str = "_maniac_source_";
/// The reason for refusing a stored value that has a collation.
pub(crate) const STORED_COLLATION: &str =
    "COLLATE is incremental in WHERE and ON only: take lower() of the text";

/// A column of the result.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub tree: Expression,
    pub is_aggregate: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Grouping {
    /// The query is not grouped.
    None,
    /// The query is grouped by the select items at these indexes.
    By(Vec<usize>),
}

/// Says what a SELECT or a union does with equal rows.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Duplicates {
    Keep,
    Remove,
}

impl Duplicates {
    /// Describes a set operation with or without the keyword ALL.
    pub(crate) fn of(operation: &SetOperation) -> Duplicates {
        if operation.setop_all {
            Duplicates::Keep
        } else {
            Duplicates::Remove
        }
    }
}

/// A SELECT whose columns are all qualified with the aliases of its sources.
#[derive(Clone, Debug)]
pub(crate) struct Select {
    pub sources: Vec<FromItem>,
    /// The FROM clause, with a `PLACEHOLDER` for each table.
    pub from: Sql,
    pub filter: Option<Sql>,
    pub from_tree: TableRef,
    pub filter_tree: Option<Expression>,
    pub items: Vec<Item>,
    pub grouping: Grouping,
    pub having: Option<Expression>,
    /// True if a changed row may have to be joined with all rows of another table.
    pub is_cross_join: bool,
}

/// Analyzes the tree of a SELECT. `relations` resolves its table names.
pub(crate) fn read(
    parser: &Parser<'_>,
    functions: &Functions,
    relations: &dyn Fn(&str) -> Option<Relation>,
    query: &Query,
) -> PlanResult<Select> {
    let QueryKind::Select(node) = &query.kind else {
        return Err(PlanError::needs_steps());
    };
    let mut reader = Reader {
        relations,
        scope: Scope::new(functions),
    };
    let duplicates = reader.check_clauses(query, node)?;
    let mut from = node.from_table.clone();
    reader.join(parser, &mut from)?;

    // Resolve the select list, whose aliases the other clauses may use.
    let mut listed = Vec::new();
    for tree in &node.select_list {
        for mut tree in reader.scope.expand(tree)? {
            reader.scope.check(&mut tree)?;
            reader.scope.name(&tree);
            listed.push(Item {
                is_aggregate: reader.scope.has_aggregate(&tree),
                tree,
            });
        }
    }

    let mut filter = node.where_clause.clone();
    let mut having = node.having.clone();
    if let Some(tree) = &mut filter {
        reader.scope.check(tree)?;
    }
    let grouping = reader.grouping(node, &listed, having.is_some(), duplicates)?;
    if let (Some(having), Grouping::By(keys)) = (&mut having, &grouping) {
        let keys = keys
            .iter()
            .map(|index| normalized(&listed[*index].tree))
            .collect();
        let groups = Groups {
            keys,
            by_all: node.groups_by_all(),
        };
        reader.scope.check_having(having, &groups)?;
    }

    // Strings that are equal under a collation would be grouped in some statements only, so refuse
    // a collation in anything that is stored or grouped.
    if let Some(tree) = listed
        .iter()
        .map(|item| &item.tree)
        .chain(&having)
        .find(|tree| has_collation(*tree))
    {
        return Err(PlanError::not_incremental(STORED_COLLATION, tree.location));
    }

    let conditions: Vec<&Expression> = join_conditions(&from).into_iter().chain(&filter).collect();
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
        if let Some(filter) = &mut filter {
            reader.hide_inequalities(parser, filter)?;
        }
        reader.hide_join_inequalities(parser, &mut from)?;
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

fn join_conditions(from: &TableRef) -> Vec<&Expression> {
    let TableKind::Join(join) = &from.kind else {
        return Vec::new();
    };
    let mut conditions = join_conditions(&join.left);
    conditions.extend(join_conditions(&join.right));
    conditions.extend(&join.condition);
    conditions
}

struct Reader<'r> {
    relations: &'r dyn Fn(&str) -> Option<Relation>,
    scope: Scope<'r>,
}

impl Reader<'_> {
    /// Rejects clauses that make a row depend on other groups.
    fn check_clauses(&self, query: &Query, node: &SelectNode) -> PlanResult<Duplicates> {
        let is_distinct = |modifier: &Modifier| match modifier {
            Modifier::Distinct(distinct) => distinct.distinct_on_targets.is_empty(),
            _ => false,
        };
        let modifiers = &query.modifiers;
        let is_plain = query.with_queries().is_empty()
            && modifiers.iter().all(is_distinct)
            && node.qualify.is_none()
            && node.sample.is_none()
            && node.group_sets.len() <= 1;
        if !is_plain {
            return Err(PlanError::needs_steps());
        }
        // The only modifier that a plain query can have is DISTINCT.
        Ok(if modifiers.is_empty() {
            Duplicates::Keep
        } else {
            Duplicates::Remove
        })
    }

    /// Records the sources in a node of the FROM clause, and replaces them with placeholders.
    fn join(&mut self, parser: &Parser<'_>, node: &mut TableRef) -> PlanResult<()> {
        match &mut node.kind {
            TableKind::Named(_) => self.source(node),
            TableKind::Function(_) => self.function(node),
            TableKind::Join(join) => self.binary_join(parser, join, node.location),
            _ => Err(PlanError::needs_steps()),
        }
    }

    /// Records both sides of a JOIN node. For a LEFT JOIN, it also records the equalities.
    fn binary_join(
        &mut self,
        parser: &Parser<'_>,
        node: &mut JoinNode,
        location: Location,
    ) -> PlanResult<()> {
        let is_regular = matches!(node.style, JoinStyle::Regular | JoinStyle::Cross);
        let is_left_join = node.join_type == JoinType::Left;
        if !is_regular || (!is_left_join && node.join_type != JoinType::Inner) {
            return Err(PlanError::needs_steps());
        }

        let first_left = self.scope.sources.len();
        self.join(parser, &mut node.left)?;
        let first_right = self.scope.sources.len();
        // The changes of a LEFT JOIN can be computed only if its right side is one table.
        if is_left_join && !matches!(node.right.kind, TableKind::Named(_)) {
            return Err(PlanError::needs_steps());
        }
        self.join(parser, &mut node.right)?;

        // Collect the equalities of USING and ON.
        let mut keys = Vec::new();
        for name in &node.using_columns {
            // USING ignores tables that a comma separates from the join, so search only its sides.
            let has_column = |index: &usize| self.scope.tables[*index].has(name);
            if let Some(left) = (first_left..first_right).find(has_column)
                && let Some(right) = (first_right..self.scope.tables.len()).find(has_column)
            {
                let side =
                    |index: usize| Expression::column(&[&self.scope.sources[index].alias, name]);
                keys.push(Equality {
                    source: left,
                    outer: side(left),
                    inner: side(right),
                    is_null_safe: false,
                });
                self.scope.merged.push(UsingColumn {
                    name: name.into(),
                    left,
                    right,
                });
            }
        }
        if let Some(condition) = &mut node.condition {
            self.scope.check_on(condition, first_left)?;
            self.equalities(condition, first_right, &mut keys);
        }

        if is_left_join {
            let outer_join = OuterJoin::new(parser, keys, &self.scope.sources, location)?;
            self.scope.sources[first_right].outer_join = Some(outer_join);
        }
        Ok(())
    }

    /// Records a table function that reads the sources before it.
    fn function(&mut self, node: &mut TableRef) -> PlanResult<()> {
        let (_, columns) = lateral_function(node).ok_or_else(PlanError::needs_steps)?;
        let TableKind::Function(item) = &mut node.kind else {
            return Err(PlanError::needs_steps());
        };
        self.scope.check(&mut item.function)?;
        let alias = Name::from(&node.alias);
        // A function of constants alone becomes a step of its own.
        if alias.is_empty() || self.scope.sources_of(&item.function).is_empty() {
            return Err(PlanError::needs_steps());
        }
        self.scope.sources.push(FromItem {
            table: Name::default(),
            alias,
            outer_join: None,
        });
        self.scope.tables.push(Relation {
            name: Name::default(),
            columns,
            from: None,
            size: Size::Table,
        });
        Ok(())
    }

    /// Records a table, and replaces its name with a placeholder.
    fn source(&mut self, node: &mut TableRef) -> PlanResult<()> {
        let is_plain = !node.has_sample_or_at() && node.column_aliases().is_empty();
        let TableKind::Named(table) = &mut node.kind else {
            return Err(PlanError::needs_steps());
        };
        let name = &table.table_name;
        let relation = (self.relations)(name).ok_or_else(|| {
            PlanError::invalid(format!("{name} is no table of the mirror"), node.location)
        })?;
        if !is_plain {
            return Err(PlanError::needs_steps());
        }
        if node.alias.is_empty() {
            node.alias = name.clone();
        }
        table.rename(&format!("{PLACEHOLDER}{}", self.scope.sources.len()));
        self.scope.sources.push(FromItem {
            table: relation.name.clone(),
            alias: Name::from(&node.alias),
            outer_join: None,
        });
        self.scope.tables.push(relation);
        Ok(())
    }

    /// Wraps the inequalities between two tables in `coalesce`, so that DuckDB joins by equalities
    /// and filters afterwards. Its estimates in a writing transaction are so poor that it may join
    /// two large tables by an inequality alone (findings/duckdb-uncommitted-cardinality.sh).
    fn hide_inequalities(&self, parser: &Parser<'_>, tree: &mut Expression) -> PlanResult<()> {
        match &mut tree.kind {
            ExpressionKind::Conjunction(conjunction) if tree.operation == Operation::And => {
                for part in &mut conjunction.children {
                    self.hide_inequalities(parser, part)?;
                }
            }
            ExpressionKind::Comparison(sides) if !tree.operation.is_equality() => {
                let left = self.scope.only_source(&sides.left);
                let right = self.scope.only_source(&sides.right);
                if left.zip(right).is_some_and(|(left, right)| left != right) {
                    // Parse a call as a pattern, and put the comparison in place of its NULL.
                    let mut hidden = parser.parse_expression("coalesce(NULL, false)")?;
                    if let Some(null) = hidden.subexpressions_mut().into_iter().next() {
                        std::mem::swap(null, tree);
                        *tree = hidden;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Applies [`Self::hide_inequalities`] to the conditions of the inner joins in a FROM clause.
    fn hide_join_inequalities(&self, parser: &Parser<'_>, from: &mut TableRef) -> PlanResult<()> {
        let TableKind::Join(join) = &mut from.kind else {
            return Ok(());
        };
        self.hide_join_inequalities(parser, &mut join.left)?;
        // The condition of an outer join also decides which rows are unmatched, and stays as it is.
        if join.join_type != JoinType::Inner {
            return Ok(());
        }
        self.hide_join_inequalities(parser, &mut join.right)?;
        if let Some(condition) = &mut join.condition {
            self.hide_inequalities(parser, condition)?;
        }
        Ok(())
    }

    /// Collects the equalities between the source at `index` and a single earlier source.
    fn equalities(&self, condition: &Expression, index: usize, keys: &mut Vec<Equality>) {
        match &condition.kind {
            ExpressionKind::Conjunction(conjunction) if condition.operation == Operation::And => {
                for part in &conjunction.children {
                    self.equalities(part, index, keys);
                }
            }
            // Keys are looked up without the collation, which would miss matches. An equality with
            // a collation is therefore no key.
            ExpressionKind::Comparison(sides)
                if condition.operation.is_equality() && !has_collation(condition) =>
            {
                let left = &sides.left;
                let right = &sides.right;
                for (outer, inner) in [(left, right), (right, left)] {
                    if let Some(source) = self.scope.only_source(outer)
                        && let Some(joined) = self.scope.only_source(inner)
                        && source < index
                        && joined == index
                    {
                        keys.push(Equality {
                            source,
                            outer: outer.clone(),
                            inner: inner.clone(),
                            is_null_safe: condition.operation == Operation::NotDistinctFrom,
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
        node: &SelectNode,
        listed: &[Item],
        has_having: bool,
        duplicates: Duplicates,
    ) -> PlanResult<Grouping> {
        let is_distinct = duplicates == Duplicates::Remove;
        let by_all = node.groups_by_all();
        let has_aggregate = listed.iter().any(|item| item.is_aggregate);
        let is_grouped = by_all || has_having || !node.group_sets.is_empty() || has_aggregate;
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
        for expression in &node.group_expressions {
            let position = expression
                .ordinal()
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
