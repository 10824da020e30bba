//! Plans a *keyed* step, each of whose rows belongs to one row of its first table and shows that
//! row's rowid, as in a fact table.
//!
//! A batch computes the rows of the changed keys again. The step therefore needs no state besides
//! its rows, and a hot tier can leave the rows of old keys to the lake.

use super::planner::{Planner, joined_of};
use super::step_plan::{Class, Cost, RowKey, Shape, StepPlan, substitute_tables};
use crate::parse::error::PlanResult;
use crate::parse::select::{Grouping, Select};
use crate::parse::syntax::{
    Expression, ExpressionKind, JoinType, Operation, QueryKind, TableKind, TableRef,
};
use crate::parse::tree::rewrite_method_calls;
use maniac_model::sql::{Name, Sql, ident, sql};

impl Planner<'_> {
    /// Returns the keyed form of a step, if it has one. `rowid_of` returns a table's rowid column.
    pub(crate) fn keyed(
        &self,
        plan: &StepPlan,
        rowid_of: &dyn Fn(&Name) -> Option<Name>,
    ) -> PlanResult<Option<StepPlan>> {
        if !matches!(plan.class, Class::Additive | Class::Groups) {
            return Ok(None);
        }
        let query = substitute_tables(&plan.query, &|index| ident(&plan.reads[index]));
        let mut statement = self.parser.read(&query)?;
        rewrite_method_calls(&mut statement);
        if !matches!(statement.node.kind, QueryKind::Select(_)) {
            return Ok(None);
        }
        let select = self.select(&statement.node, &plan.columns)?;
        let first = &select.sources[0];
        let Some(rowid) = rowid_of(&first.table) else {
            return Ok(None);
        };
        let is_key = |tree: &Expression| column_of(tree, &first.alias) == Some(rowid.clone());
        let candidates = match &select.grouping {
            Grouping::None => (0..select.items.len()).collect(),
            Grouping::By(keys) => keys.clone(),
        };
        let Some(column) = candidates.into_iter().find(|index| {
            is_key(&select.items[*index].tree) && plan.columns[*index].data_type == "BIGINT"
        }) else {
            return Ok(None);
        };

        let mut in_sources = vec![Some(ident(&rowid))];
        for index in 1..select.sources.len() {
            in_sources.push(self.key_in_source(&select, index, &is_key)?);
        }
        let clauses = match &select.grouping {
            Grouping::None => Sql::default(),
            Grouping::By(keys) => self.group_clauses(&select, keys)?.1,
        };
        let listed = self.expressions(select.items.iter().map(|item| &item.tree))?;
        let columns = listed.iter().zip(&plan.columns);
        let columns = columns.map(|(text, column)| sql!("CAST({text} AS {})", column.data_type));
        Ok(Some(StepPlan {
            class: Class::Groups,
            cost: plan.cost.max(Cost::Group),
            reason: format!(
                "the rows of each changed row of {} are recomputed",
                first.table
            ),
            joined: vec![joined_of(&select, vec![listed[column].clone()])],
            shape: Shape::Groups {
                columns: columns.collect(),
                clauses,
                keys: vec![column],
            },
            row_key: Some(RowKey { column, in_sources }),
            ..plan.clone()
        }))
    }

    /// Returns the BIGINT column of a source that equals the key in every joined row.
    fn key_in_source(
        &self,
        select: &Select,
        index: usize,
        is_key: &dyn Fn(&Expression) -> bool,
    ) -> PlanResult<Option<Sql>> {
        let source = &select.sources[index];
        if source.is_function() {
            return Ok(None);
        }
        let mut conditions = conditions_on(&select.from_tree, &source.alias);
        conditions.extend(&select.filter_tree);
        let equalities = conditions.into_iter().flat_map(equal_pairs);
        let mut with_key = equalities.filter(|[one, _]| is_key(one));
        let name = with_key.find_map(|[_, other]| column_of(other, &source.alias));
        let Some(name) = name.as_ref().map(|name| ident(name)) else {
            return Ok(None);
        };
        let qualified = sql!("{}.{name}", ident(&source.alias));
        let types = self.describe_joined(&joined_of(select, vec![qualified]))?;
        Ok((types[0].data_type == "BIGINT").then_some(name))
    }
}

/// Returns the name of the column if the expression is one of the source with this alias.
fn column_of(tree: &Expression, alias: &Name) -> Option<Name> {
    match tree.column_names() {
        [qualifier, name] if alias == qualifier => Some(name.into()),
        _ => None,
    }
}

/// Returns the conditions that each row of a source meets if it is part of a joined row. That of a
/// LEFT JOIN holds only for its right side.
fn conditions_on<'t>(from: &'t TableRef, alias: &Name) -> Vec<&'t Expression> {
    let TableKind::Join(join) = &from.kind else {
        return Vec::new();
    };
    let mut conditions = conditions_on(&join.left, alias);
    conditions.extend(conditions_on(&join.right, alias));
    if join.join_type == JoinType::Inner || *alias == join.right.alias {
        conditions.extend(&join.condition);
    }
    conditions
}

/// Returns the sides of each `=` in a conjunction, in both orders.
fn equal_pairs(condition: &Expression) -> Vec<[&Expression; 2]> {
    match (&condition.kind, &condition.operation) {
        (ExpressionKind::Conjunction(parts), Operation::And) => {
            parts.children.iter().flat_map(equal_pairs).collect()
        }
        (ExpressionKind::Comparison(sides), Operation::Equal) => {
            vec![[&sides.left, &sides.right], [&sides.right, &sides.left]]
        }
        _ => Vec::new(),
    }
}
