//! Binds expressions. A call keeps its own SQL text as a template, so that only names, subqueries
//! and a few operators have to be understood.

use super::{Binder, Context, GroupKeys};
use crate::decompose::namespace::lookup;
use crate::decompose::query::{Expr, Operator, Subquery, SubqueryKind};
use crate::parse::error::{PlanError, PlanResult};
use crate::parse::functions::is_clock;
use crate::parse::select::PLACEHOLDER;
use crate::parse::syntax::{
    Expression, ExpressionKind, Lambda, Location, Operation, SubqueryExpression, SubqueryType,
    to_json,
};
use crate::parse::tree::{has_unnamed_field, lambda_parameters, normalized};
use maniac_model::sql::Sql;

impl<'p> Binder<'p> {
    pub(super) fn expression(
        &mut self,
        tree: &'p Expression,
        context: &Context<'_>,
    ) -> PlanResult<Expr> {
        match &tree.kind {
            ExpressionKind::Column(_) => self.name(tree, context),
            ExpressionKind::Subquery(subquery) => {
                self.expression_subquery(subquery, tree.location, context)
            }
            ExpressionKind::Star(_) => Err(PlanError::not_incremental(
                "name the columns: a star inside an expression is not incremental",
                tree.location,
            )),
            ExpressionKind::Position(_) => Err(PlanError::not_incremental(
                "name the column: a positional reference is not incremental",
                tree.location,
            )),
            ExpressionKind::Parameter(_) => Err(PlanError::invalid(
                "a view has no parameters",
                tree.location,
            )),
            _ if has_unnamed_field(tree) => Err(PlanError::not_incremental(
                "name each field of the struct, as in {a: a}",
                tree.location,
            )),
            _ => self.call(tree, context.clone()),
        }
    }

    /// Resolves a name as a lambda parameter, or else as a column or an alias of the innermost
    /// query that has one. In HAVING, an alias precedes a column that is not a group key.
    fn name(&mut self, tree: &'p Expression, context: &Context<'_>) -> PlanResult<Expr> {
        let names: Vec<&str> = tree.column_names().iter().map(String::as_str).collect();
        let is_parameter = names
            .first()
            .is_some_and(|first| context.parameters.iter().any(|name| name == first));
        if is_parameter {
            // A parameter is no column of a relation, so its name stays in the text.
            return Ok(Expr::Call {
                operator: Operator::Other,
                template: self.template(tree, &[])?,
                arguments: Vec::new(),
            });
        }

        // Depth 0 is the innermost query.
        for (depth, scope) in self.scopes.iter().rev().enumerate() {
            let mut alias = lookup(&scope.aliases, names[0]);
            if names.len() > 1 {
                // A qualified name never refers to an alias.
                alias = None;
            }
            if let Some(column) = scope.column(&names) {
                if depth == 0
                    && let Some(GroupKeys { keys, by_all }) = context.group_keys
                    && (by_all || !keys.contains(&column))
                {
                    // DuckDB 1.5 adds such a column to the group keys, and 2.0 does not. Refuse
                    // it, because its meaning depends on the version.
                    if by_all && alias.is_none() && !keys.contains(&column) {
                        let reason = "after GROUP BY ALL, a column in HAVING has to be among the view's: select it too";
                        return Err(PlanError::not_incremental(reason, tree.location));
                    }
                    return Ok(alias.cloned().unwrap_or(column));
                }
                return Ok(column);
            }
            let is_computed = |value: &Expr| value.is(Operator::Aggregate) || value.is_window();
            match alias {
                // An outer query's alias for an aggregate or a window function is not resolved in a
                // subquery.
                Some(value) if depth > 0 && value.contains(&is_computed) => break,
                Some(value) => return Ok(value.clone()),
                None => {}
            }
        }

        // A keyword such as `current_date` is parsed as a column name.
        if self.allows_clock && is_clock(tree) {
            return self.call(tree, context.clone());
        }
        Err(PlanError::not_incremental(
            format!("there is no column {}", names.join(".")),
            tree.location,
        ))
    }

    /// Binds a scalar subquery, an EXISTS, or an ANY, which is also the form of IN.
    fn expression_subquery(
        &mut self,
        node: &'p SubqueryExpression,
        location: Location,
        context: &Context<'_>,
    ) -> PlanResult<Expr> {
        let (select, _) = self.query(&node.subquery.node)?;
        let comparison = node.comparison_type.comparison_symbol();
        let (kind, operands) = match (&node.subquery_type, comparison, &node.child) {
            (SubqueryType::Scalar, ..) => (SubqueryKind::Scalar, Vec::new()),
            (SubqueryType::Exists, ..) => (SubqueryKind::Exists, Vec::new()),
            (SubqueryType::Any, Some(operator), Some(child)) => {
                // `(a, b) IN (...)` has a call of `row` on its left, whose arguments are the
                // operands.
                let operands = match child.as_call_of("row") {
                    Some(row) if select.columns.len() > 1 => row.arguments(),
                    _ => vec![child],
                };
                (SubqueryKind::Any(operator), operands)
            }
            _ => {
                return Err(PlanError::not_incremental(
                    "this kind of subquery is not incremental",
                    location,
                ));
            }
        };
        let operands = operands
            .into_iter()
            .map(|operand| self.expression(operand, context));
        Ok(Expr::Subquery(Box::new(Subquery {
            kind,
            operands: operands.collect::<PlanResult<_>>()?,
            select,
        })))
    }

    /// Binds any other expression as a template with bound arguments.
    fn call(&mut self, tree: &'p Expression, mut context: Context<'_>) -> PlanResult<Expr> {
        let operator = self.operator(tree);
        if operator == Operator::Aggregate {
            // The arguments of an aggregate read the input rows, and not the groups.
            context.group_keys = None;
        }

        let lambda_argument = self.planner.functions.lambda_argument(tree);
        let children = template_arguments(tree);
        let mut bound = Vec::new();
        for child in &children {
            let is_lambda = lambda_argument.is_some_and(|lambda| std::ptr::eq(lambda, *child));
            bound.push(match &child.kind {
                ExpressionKind::Lambda(lambda) if is_lambda => {
                    self.lambda(child, lambda, context.clone())?
                }
                _ => self.expression(child, &context)?,
            });
        }

        let call = Expr::Call {
            operator,
            template: self.template(tree, &children)?,
            arguments: bound,
        };
        // Relations are numbered in order, so those before `first_relation` belong to enclosing
        // queries. SQL evaluates an aggregate of only their columns in the enclosing query.
        let is_outer_aggregate = operator == Operator::Aggregate && {
            let last_relation = call.columns().iter().map(|column| column.relation).max();
            last_relation.is_some_and(|last| last < self.first_relation)
        };
        if is_outer_aggregate {
            return Err(PlanError::not_incremental(
                "an aggregate of outer columns alone is not incremental",
                tree.location,
            ));
        }
        Ok(call)
    }

    /// Binds the body of the `lambda` in `tree`. The names on its left side are parameters.
    fn lambda(
        &mut self,
        tree: &Expression,
        lambda: &'p Lambda,
        mut context: Context<'_>,
    ) -> PlanResult<Expr> {
        context.parameters.extend(lambda_parameters(lambda));
        let arguments = vec![self.expression(&lambda.expr, &context)?];
        Ok(Expr::Call {
            operator: Operator::Lambda,
            template: self.template(tree, &[&lambda.expr])?,
            arguments,
        })
    }

    /// Classifies an expression.
    fn operator(&self, tree: &Expression) -> Operator {
        match (&tree.kind, &tree.operation) {
            _ if is_clock(tree) => Operator::Clock,
            (ExpressionKind::Constant(_), _) => Operator::Literal,
            (ExpressionKind::Collate(_), _) => Operator::Collate,
            (ExpressionKind::Window(window), _) => Operator::Window {
                partitions: window.partitions.len(),
            },
            (ExpressionKind::Function(call), _) => match call.function_name.as_str() {
                name if self.planner.functions.is_aggregate(name) => Operator::Aggregate,
                "unnest" | "unlist" => Operator::Unnest,
                _ if call.is_arithmetic() => Operator::Strict,
                _ => Operator::Other,
            },
            (_, Operation::And) => Operator::And,
            (_, Operation::Equal) => Operator::Equal,
            (_, Operation::IsNotNull) => Operator::IsNotNull,
            (_, Operation::Grouping) => Operator::Grouping,
            (_, Operation::Cast | Operation::Not) => Operator::Strict,
            (_, operation) if operation.comparison_symbol().is_some() => Operator::Strict,
            _ => Operator::Other,
        }
    }

    /// Prints `tree` with a numbered placeholder for each of `children`.
    pub(super) fn template(
        &mut self,
        tree: &Expression,
        children: &[&Expression],
    ) -> PlanResult<Sql> {
        let shape = with_placeholders(tree, children);
        // Printing takes a query to DuckDB, so equal trees share the result.
        let key = to_json(&normalized(&shape)).to_string();
        if let Some(template) = self.templates.get(&key) {
            return Ok(template.clone());
        }
        let template = self.planner.parser.expression(&shape)?;
        self.templates.insert(key, template.clone());
        Ok(template)
    }
}

/// Returns the subexpressions that become the arguments of a template. The PARTITION BY keys of a
/// window function come first, because `Operator::Window` records only their number.
fn template_arguments(tree: &Expression) -> Vec<&Expression> {
    let mut children = tree.subexpressions();
    if let ExpressionKind::Window(window) = &tree.kind {
        children.retain(|child| {
            !window
                .partitions
                .iter()
                .any(|key| std::ptr::eq(key, *child))
        });
        children = window.partitions.iter().chain(children).collect();
    }
    // DuckDB 2.0 parses the type of a cast as an expression, but it is no value.
    children.retain(|child| !matches!(child.kind, ExpressionKind::Type(_)));
    // The omitted bounds of a slice are constants that have no text of their own, so the constants
    // of a slice stay in its template.
    if tree.operation == Operation::Slice {
        children.retain(|child| !matches!(child.kind, ExpressionKind::Constant(_)));
    }
    children
}

/// Copies a tree, and replaces `children`, which are among its direct subexpressions. Their aliases
/// are kept, because they name arguments.
fn with_placeholders(tree: &Expression, children: &[&Expression]) -> Expression {
    let mut shape = tree.clone();
    for (original, copy) in tree
        .subexpressions()
        .into_iter()
        .zip(shape.subexpressions_mut())
    {
        if let Some(index) = children
            .iter()
            .position(|child| std::ptr::eq(*child, original))
        {
            copy.replace(Expression::column(&[&format!("{PLACEHOLDER}{index}")]));
        }
    }
    shape
}
