//! Binds FROM clauses. Each becomes an [`Input`], and a [`Namespace`] of the names that it makes
//! visible.

use super::{Binder, Context};
use crate::decompose::namespace::{Named, Namespace, lookup};
use crate::decompose::query::{Expr, Input, JoinKind, Operator, Select, Subquery, SubqueryKind};
use crate::parse::error::{PlanError, PlanResult, refuse};
use crate::parse::functions::lateral_function;
use crate::parse::references::tables_in;
use crate::parse::syntax::{
    JoinNode, JoinStyle, JoinType, Location, NamedTable, Query, QueryKind, Statement, TableKind,
    TableRef,
};
use crate::parse::tree::has_collation;
use crate::parse::walk::Tree;
use maniac_model::sql::{Joined, Name, Sql, ident, sql};

impl<'p> Binder<'p> {
    /// Binds a FROM item, and returns it with the names that it makes visible.
    pub(super) fn input(&mut self, node: &'p TableRef) -> PlanResult<(Input, Namespace)> {
        if node.has_sample_or_at() {
            return Err(PlanError::not_incremental(
                "a table with a sample or an AT clause is not incremental",
                node.location,
            ));
        }
        let default_alias = match &node.kind {
            TableKind::Empty(_) => return Ok((Input::default(), Namespace::default())),
            TableKind::Join(join) => return self.join(join, node.location),
            TableKind::Function(item) => item
                .function
                .as_call()
                .map_or("", |call| &call.function_name),
            TableKind::Named(table) => &table.table_name,
            _ => "",
        };

        let id = self.new_relation();
        let (input, mut names) = match &node.kind {
            TableKind::Named(table) => self.table(table, node.location, id)?,
            TableKind::Subquery(item) => self.subquery(&item.subquery.node, id)?,
            TableKind::Function(_) | TableKind::Values(_) => {
                let query = sql!("SELECT * {}", self.planner.parser.tables(node)?);
                // An item that reads nothing else is a constant. Otherwise it must be one of the
                // few functions that can be joined to each row.
                match self.constant(node, query, id) {
                    Some(constant) => constant,
                    None => self.function(node, id)?,
                }
            }
            _ => {
                let kind = node.kind_name().to_lowercase();
                let reason = format!("{kind} is not incremental: read tables");
                return Err(PlanError::not_incremental(reason, node.location));
            }
        };

        rename(&mut names, node.column_aliases());
        let alias = match node.alias.as_str() {
            "" => default_alias,
            alias => alias,
        };
        Ok((input, Namespace::of_table(alias, id, names)))
    }

    /// Binds a table function that reads columns.
    fn function(&mut self, node: &'p TableRef, id: usize) -> PlanResult<(Input, Vec<Name>)> {
        let reason = "a table function or VALUES is incremental only with constants, or as in json_each(x) and unnest(x) AS t(name)";
        let (call, columns) = lateral_function(node)
            .ok_or_else(|| PlanError::not_incremental(reason, node.location))?;
        let bound = call
            .arguments()
            .into_iter()
            .map(|value| self.expression(value, &Context::default()));
        let name = call.function_name.clone();
        let input = Input::Function {
            id,
            name,
            arguments: bound.collect::<PlanResult<_>>()?,
            columns: columns.clone(),
        };
        Ok((input, columns))
    }

    fn subquery(&mut self, node: &'p Query, id: usize) -> PlanResult<(Input, Vec<Name>)> {
        let (select, names) = self.query(node)?;
        let select = Box::new(select);
        Ok((Input::Subquery { id, select }, names))
    }

    /// Returns `None` if `query`, the text of `node`, reads a table or an outer column, or has a
    /// collation, which a lake would not store.
    fn constant(&self, node: &impl Tree, query: Sql, id: usize) -> Option<(Input, Vec<Name>)> {
        if !tables_in(node).is_empty() || has_collation(node) {
            return None;
        }
        // A query that reads an outer column cannot be described on its own.
        let columns = self.planner.describe(&query).ok()?;
        let names = columns.into_iter().map(|column| column.name).collect();
        Some((Input::Constant { id, query }, names))
    }

    /// Binds the name of a WITH query, a table or a view.
    fn table(
        &mut self,
        table: &NamedTable,
        location: Location,
        id: usize,
    ) -> PlanResult<(Input, Vec<Name>)> {
        let name = &Name::from(&table.table_name);
        // A WITH query hides a table of the same name, unless the name has a schema.
        if table.schema_name.is_empty()
            && let Some(index) = self
                .with_queries
                .iter()
                .rposition(|(entry, _)| entry.name == *name)
        {
            return self.with_query(name, location, index, id);
        }

        let Some(relation) = self.planner.relation(name) else {
            let reason = format!("{name} is no table of the mirror");
            return Err(PlanError::not_incremental(reason, location));
        };
        let input = Input::Table {
            id,
            name: relation.name,
        };
        Ok((input, relation.columns))
    }

    /// Binds `name` as a reference to the WITH query at `index` of `with_queries`.
    fn with_query(
        &mut self,
        name: &str,
        location: Location,
        index: usize,
        id: usize,
    ) -> PlanResult<(Input, Vec<Name>)> {
        let (entry, depth) = self.with_queries[index];
        let aliases = &entry.value.aliases;
        let Some(body) = entry.value.body() else {
            return refuse(format!("the WITH query {name} is not incremental"));
        };
        if matches!(body.kind, QueryKind::Recursive(_)) {
            // Recursion has no incremental plan, so it is accepted only as a constant.
            let columns = aliases.iter().map(|alias| ident(alias)).joined(", ");
            let columns = if columns.is_empty() {
                columns
            } else {
                sql!("({columns})")
            };
            let name = ident(name);
            let body_text = self.planner.parser.query(&Statement::new(body.clone()))?;
            let query =
                sql!("WITH RECURSIVE {name}{columns} AS ({body_text}) SELECT * FROM {name}");
            let reason = "WITH RECURSIVE is incremental only if it reads no table";
            return self
                .constant(body, query, id)
                .ok_or_else(|| PlanError::not_incremental(reason, location));
        }

        // A WITH query sees only the names that were visible where it was defined, so hide the
        // others while its body is bound.
        let later_queries = self.with_queries.split_off(index);
        let inner_scopes = self.scopes.split_off(depth);
        let (input, mut names) = self.subquery(body, id)?;
        self.with_queries.extend(later_queries);
        self.scopes.extend(inner_scopes);
        rename(&mut names, aliases);
        Ok((input, names))
    }

    /// Binds a join. A RIGHT JOIN becomes a LEFT JOIN with its sides swapped.
    fn join(&mut self, node: &'p JoinNode, location: Location) -> PlanResult<(Input, Namespace)> {
        let refusal = |kind: &str| {
            PlanError::not_incremental(
                format!("{} joins are not incremental", kind.to_lowercase()),
                location,
            )
        };
        if let JoinStyle::Other(style) = &node.style {
            return Err(refusal(style));
        }

        let (left, left_names) = self.input(&node.left)?;
        // A subquery on the right may read the columns on the left, so put them in scope.
        self.scopes.push(left_names.clone());
        let first_right_relation = self.next_relation;
        let (right, right_names) = self.input(&node.right)?;

        // USING and NATURAL equate the columns of the same name, and merge each pair into one.
        let using: Vec<&str> = match node.style {
            JoinStyle::Natural => left_names
                .columns
                .iter()
                .map(|(name, _)| name.as_str())
                .collect(),
            _ => node.using_columns.iter().map(String::as_str).collect(),
        };
        let mut on = Vec::new();
        let mut merged = Named::new();
        for name in using {
            // NATURAL tries all of the left side's names, of which the right side may lack some.
            let Some((left, right)) =
                lookup(&left_names.columns, name).zip(lookup(&right_names.columns, name))
            else {
                continue;
            };
            on.push(left.equals(right));
            let value = match node.join_type {
                JoinType::Right => right.clone(),
                JoinType::Full => Expr::call(Operator::Other, "coalesce($0, $1)", &[left, right]),
                _ => left.clone(),
            };
            merged.push((name.into(), value));
        }
        let names = left_names.clone().joined(right_names, &merged);
        // The ON clause sees both sides.
        *self.scope() = names.clone();
        on.extend(self.conditions(node.condition.as_ref(), &Context::default())?);
        self.scopes.pop();

        let join = |kind, left, right, on| Input::Join {
            kind,
            left: Box::new(left),
            right: Box::new(right),
            on,
        };
        Ok(match &node.join_type {
            JoinType::Inner => (join(JoinKind::Inner, left, right, on), names),
            JoinType::Left => (join(JoinKind::Left, left, right, on), names),
            JoinType::Right => (join(JoinKind::Left, right, left, on), names),
            JoinType::Full => (join(JoinKind::Full, left, right, on), names),
            JoinType::Semi | JoinType::Anti => {
                // Bind these as a filter of the left side: `EXISTS` or `NOT EXISTS`.
                let select = Select {
                    relations: first_right_relation..self.next_relation,
                    input: right,
                    filter: on,
                    ..Select::default()
                };
                let exists = Expr::Subquery(Box::new(Subquery {
                    kind: SubqueryKind::Exists,
                    operands: Vec::new(),
                    select,
                }));
                let on = if node.join_type == JoinType::Semi {
                    exists
                } else {
                    Expr::call(Operator::Strict, "NOT $0", &[&exists])
                };
                (
                    join(JoinKind::Inner, left, Input::Nothing, vec![on]),
                    left_names,
                )
            }
            JoinType::Other(other) => return Err(refusal(other)),
        })
    }
}

/// Applies a list of column aliases, which may be shorter than `names`.
fn rename(names: &mut [Name], aliases: &[String]) {
    for (name, alias) in names.iter_mut().zip(aliases) {
        *name = alias.into();
    }
}
