//! Binds expressions. A call keeps its own SQL text as a template, so that only names, subqueries
//! and a few operators have to be understood.

use serde_json::Value as Json;

use super::{Binder, Context, GroupKeys};
use crate::decompose::namespace::lookup;
use crate::decompose::query::{Expr, Operator, Subquery, SubqueryKind};
use crate::parse::error::{PlanError, PlanResult};
use crate::parse::functions::is_clock;
use crate::parse::select::PLACEHOLDER;
use crate::parse::tree::{arguments, column, columns, has_unnamed_field, items, normalized, text};
use maniac_model::sql::Sql;

const COMPARISONS: [(&str, &str); 6] = [
    ("COMPARE_EQUAL", "="),
    ("COMPARE_NOTEQUAL", "<>"),
    ("COMPARE_LESSTHAN", "<"),
    ("COMPARE_LESSTHANOREQUALTO", "<="),
    ("COMPARE_GREATERTHAN", ">"),
    ("COMPARE_GREATERTHANOREQUALTO", ">="),
];
const ARITHMETIC: [&str; 6] = ["+", "-", "*", "/", "//", "%"];

impl<'p> Binder<'p> {
    pub(super) fn expression(&mut self, tree: &'p Json, context: &Context<'_>) -> PlanResult<Expr> {
        match text(tree, "class") {
            "COLUMN_REF" => self.name(tree, context),
            "SUBQUERY" => self.expression_subquery(tree, context),
            "STAR" => Err(PlanError::not_incremental(
                "name the columns: a star inside an expression is not incremental",
                tree,
            )),
            "POSITIONAL_REFERENCE" => Err(PlanError::not_incremental(
                "name the column: a positional reference is not incremental",
                tree,
            )),
            "PARAMETER" => Err(PlanError::invalid("a view has no parameters", tree)),
            _ if has_unnamed_field(tree) => Err(PlanError::not_incremental(
                "name each field of the struct, as in {a: a}",
                tree,
            )),
            _ => self.call(tree, context.clone()),
        }
    }

    /// Resolves a name as a lambda parameter, or else as a column or an alias of the innermost
    /// query that has one. In HAVING, an alias precedes a column that is not a group key.
    fn name(&mut self, tree: &'p Json, context: &Context<'_>) -> PlanResult<Expr> {
        let names: Vec<&str> = items(tree, "column_names")
            .iter()
            .filter_map(Json::as_str)
            .collect();
        let is_parameter = names.first().is_some_and(|first| {
            context
                .parameters
                .iter()
                .any(|name| first.eq_ignore_ascii_case(name))
        });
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
                        return Err(PlanError::not_incremental(reason, tree));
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
            tree,
        ))
    }

    /// Binds a scalar subquery, an EXISTS, or an ANY, which is also the form of IN.
    fn expression_subquery(&mut self, tree: &'p Json, context: &Context<'_>) -> PlanResult<Expr> {
        let (select, _) = self.query(&tree["subquery"]["node"])?;
        let comparison = COMPARISONS
            .iter()
            .find(|(name, _)| *name == text(tree, "comparison_type"));
        let (kind, operands) = match (text(tree, "subquery_type"), comparison) {
            ("SCALAR", _) => (SubqueryKind::Scalar, Vec::new()),
            ("EXISTS", _) => (SubqueryKind::Exists, Vec::new()),
            ("ANY", Some((_, operator))) => {
                let child = &tree["child"];
                // `(a, b) IN (...)` has a call of `row` on its left, whose arguments are the
                // operands.
                let is_row = select.columns.len() > 1 && text(child, "function_name") == "row";
                let operands = if is_row {
                    arguments(child)
                } else {
                    vec![child]
                };
                (SubqueryKind::Any(operator), operands)
            }
            _ => {
                return Err(PlanError::not_incremental(
                    "this kind of subquery is not incremental",
                    tree,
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
    fn call(&mut self, tree: &'p Json, mut context: Context<'_>) -> PlanResult<Expr> {
        let operator = self.operator(tree);
        if operator == Operator::Aggregate {
            // The arguments of an aggregate read the input rows, and not the groups.
            context.group_keys = None;
        }

        // JSON's `->` is also parsed as a lambda. Only the enclosing function distinguishes them.
        let lambda_index = self
            .planner
            .functions
            .lambda_index(text(tree, "function_name"));
        let lambda = lambda_index.and_then(|index| arguments(tree).get(index).copied());
        let children = subexpressions(tree);
        let mut bound = Vec::new();
        for child in &children {
            let is_lambda = lambda.is_some_and(|lambda| std::ptr::eq(lambda, *child))
                && text(child, "class") == "LAMBDA";
            bound.push(if is_lambda {
                self.lambda(child, context.clone())?
            } else {
                self.expression(child, &context)?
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
                tree,
            ));
        }
        Ok(call)
    }

    /// Binds the body of a lambda, in which the names on its left side are parameters.
    fn lambda(&mut self, tree: &'p Json, mut context: Context<'_>) -> PlanResult<Expr> {
        let names = |parameter: &'p Json| {
            items(parameter, "column_names")
                .iter()
                .filter_map(Json::as_str)
        };
        context.parameters.extend(
            columns(&tree["lhs"])
                .into_iter()
                .flat_map(names)
                .map(str::to_string),
        );
        let arguments = vec![self.expression(&tree["expr"], &context)?];
        Ok(Expr::Call {
            operator: Operator::Lambda,
            template: self.template(tree, &[&tree["expr"]])?,
            arguments,
        })
    }

    /// Classifies an expression. `Strict` means that it is NULL if one of its arguments is.
    fn operator(&self, tree: &Json) -> Operator {
        let name = text(tree, "function_name");
        match (text(tree, "class"), text(tree, "type")) {
            _ if is_clock(tree) => Operator::Clock,
            ("CONSTANT", _) => Operator::Literal,
            ("COLLATE", _) => Operator::Collate,
            ("WINDOW", _) => Operator::Window {
                partitions: items(tree, "partitions").len(),
            },
            ("FUNCTION", _) if self.planner.functions.is_aggregate(name) => Operator::Aggregate,
            ("FUNCTION", _) if ["unnest", "unlist"].contains(&name) => Operator::Unnest,
            ("FUNCTION", _) if ARITHMETIC.contains(&name) => Operator::Strict,
            (_, "CONJUNCTION_AND") => Operator::And,
            (_, "COMPARE_EQUAL") => Operator::Equal,
            (_, "OPERATOR_IS_NOT_NULL") => Operator::IsNotNull,
            (_, "GROUPING_FUNCTION") => Operator::Grouping,
            (_, "OPERATOR_CAST" | "OPERATOR_NOT") => Operator::Strict,
            (_, kind) if COMPARISONS.iter().any(|(name, _)| *name == kind) => Operator::Strict,
            _ => Operator::Other,
        }
    }

    /// Prints `tree` with a numbered placeholder for each of `children`.
    pub(super) fn template(&mut self, tree: &Json, children: &[&Json]) -> PlanResult<Sql> {
        let shape = with_placeholders(tree, children);
        // Printing takes a query to DuckDB, so equal trees share the result.
        let key = normalized(&shape).to_string();
        if let Some(template) = self.templates.get(&key) {
            return Ok(template.clone());
        }
        let template = self.planner.parser.expression(&shape)?;
        self.templates.insert(key, template.clone());
        Ok(template)
    }
}

/// Returns the direct subexpressions of a call. The PARTITION BY keys of a window function come
/// first, because `Operator::Window` records only their number.
fn subexpressions(tree: &Json) -> Vec<&Json> {
    let mut children: Vec<&Json> = items(tree, "partitions").iter().collect();
    if let Some(fields) = tree.as_object() {
        for (name, field) in fields {
            if name != "partitions" {
                collect_expressions(field, &mut children);
            }
        }
    }
    // The omitted bounds of a slice are constants that have no text of their own, so the constants
    // of a slice stay in its template.
    if text(tree, "type") == "ARRAY_SLICE" {
        children.retain(|child| text(child, "class") != "CONSTANT");
    }
    children
}

/// Collects the outermost expressions in a part of a tree. An expression is an object with a class.
/// DuckDB 2.0 also gives types a class, so those are skipped.
fn collect_expressions<'t>(tree: &'t Json, expressions: &mut Vec<&'t Json>) {
    match (tree, text(tree, "class")) {
        (Json::Array(items), _) => {
            for item in items {
                collect_expressions(item, expressions);
            }
        }
        (Json::Object(fields), "") => {
            for field in fields.values() {
                collect_expressions(field, expressions);
            }
        }
        (_, "" | "TYPE") => {}
        _ => expressions.push(tree),
    }
}

/// Copies a tree, and replaces `children`. Their aliases are kept, because they name arguments.
fn with_placeholders(tree: &Json, children: &[&Json]) -> Json {
    if let Some(index) = children.iter().position(|child| std::ptr::eq(*child, tree)) {
        let mut placeholder = column(&[&format!("{PLACEHOLDER}{index}")]);
        placeholder["alias"] = Json::from(text(tree, "alias"));
        return placeholder;
    }
    match tree {
        Json::Array(items) => items
            .iter()
            .map(|item| with_placeholders(item, children))
            .collect(),
        Json::Object(fields) => Json::Object(
            fields
                .iter()
                .map(|(name, field)| (name.clone(), with_placeholders(field, children)))
                .collect(),
        ),
        other => other.clone(),
    }
}
