//! Builds, searches and rewrites bound expressions.

use super::query::{ColumnId, Expr, Operator};
use crate::parse::select::PLACEHOLDER;
use maniac_model::sql::{Sql, sql};

impl Expr {
    pub(crate) fn column(relation: usize, index: usize) -> Expr {
        Expr::Column(ColumnId { relation, index })
    }

    /// Builds a call from a template in which `$0`, `$1`, ... stand for the arguments.
    pub(crate) fn call(operator: Operator, template: &str, arguments: &[&Expr]) -> Expr {
        let template = Sql::unchecked(template.replace('$', PLACEHOLDER));
        Expr::Call {
            operator,
            template,
            arguments: arguments.iter().copied().cloned().collect(),
        }
    }

    pub(crate) fn literal(text: impl Into<Sql>) -> Expr {
        Expr::Call {
            operator: Operator::Literal,
            template: text.into(),
            arguments: Vec::new(),
        }
    }

    pub(crate) fn cast(self, data_type: &Sql) -> Expr {
        let template = sql!("CAST({PLACEHOLDER}0 AS {data_type})");
        Expr::Call {
            operator: Operator::Strict,
            template,
            arguments: vec![self],
        }
    }

    pub(crate) fn equals(&self, other: &Expr) -> Expr {
        Expr::call(Operator::Equal, "$0 = $1", &[self, other])
    }

    pub(crate) fn is_not_null(&self) -> Expr {
        Expr::call(Operator::IsNotNull, "$0 IS NOT NULL", &[self])
    }

    /// Returns this expression where `condition` is true, and `otherwise` elsewhere.
    pub(crate) fn when(&self, condition: &Expr, otherwise: &Expr) -> Expr {
        Expr::call(
            Operator::Other,
            "CASE WHEN $0 THEN $1 ELSE $2 END",
            &[condition, self, otherwise],
        )
    }

    /// Returns the conjunction of `conditions`, which is true if there are none.
    pub(crate) fn all(conditions: Vec<Expr>) -> Expr {
        let and =
            |left: Expr, right: Expr| Expr::call(Operator::And, "$0 AND $1", &[&left, &right]);
        conditions
            .into_iter()
            .reduce(and)
            .unwrap_or(Expr::literal("true"))
    }

    /// Splits a condition at its ANDs.
    pub(crate) fn conjuncts(self) -> Vec<Expr> {
        match self {
            Expr::Call {
                operator: Operator::And,
                arguments,
                ..
            } => arguments.into_iter().flat_map(Expr::conjuncts).collect(),
            other => vec![other],
        }
    }

    /// Returns true if this is a call of the given operator.
    pub(crate) fn is(&self, expected: Operator) -> bool {
        matches!(self, Expr::Call { operator, .. } if *operator == expected)
    }

    pub(crate) fn is_window(&self) -> bool {
        matches!(
            self,
            Expr::Call {
                operator: Operator::Window { .. },
                ..
            }
        )
    }

    pub(crate) fn reads_clock(&self) -> bool {
        self.contains(&|value| value.is(Operator::Clock))
    }

    pub(crate) fn is_subquery(&self) -> bool {
        matches!(self, Expr::Subquery(_))
    }

    /// Returns the direct subexpressions that belong to the same SELECT.
    pub(crate) fn arguments(&self) -> &[Expr] {
        match self {
            Expr::Column(_) => &[],
            Expr::Call { arguments, .. } => arguments,
            Expr::Subquery(subquery) => &subquery.operands,
        }
    }

    pub(crate) fn arguments_mut(&mut self) -> &mut [Expr] {
        match self {
            Expr::Column(_) => &mut [],
            Expr::Call { arguments, .. } => arguments,
            Expr::Subquery(subquery) => &mut subquery.operands,
        }
    }

    /// Appends the outermost matching subexpressions to `results`, without duplicates. It does not
    /// look into subqueries.
    pub(crate) fn find(&self, matches: &dyn Fn(&Expr) -> bool, results: &mut Vec<Expr>) {
        if !matches(self) {
            for argument in self.arguments().iter() {
                argument.find(matches, results);
            }
        } else if !results.contains(self) {
            results.push(self.clone());
        }
    }

    pub(crate) fn contains(&self, matches: &dyn Fn(&Expr) -> bool) -> bool {
        matches(self)
            || self
                .arguments()
                .iter()
                .any(|argument| argument.contains(matches))
    }

    /// Replaces each occurrence of `from[i]` with `to[i]`. It does not look into subqueries.
    pub(crate) fn replace(&mut self, from: &[Expr], to: &[Expr]) {
        if let Some(index) = from.iter().position(|other| other == self) {
            *self = to[index].clone();
            return;
        }
        for argument in self.arguments_mut() {
            argument.replace(from, to);
        }
    }

    /// Replaces the outermost subexpressions for which `replacement` returns a value, also within
    /// subqueries.
    pub(crate) fn rewrite(&mut self, replacement: &mut dyn FnMut(&Expr) -> Option<Expr>) {
        if let Some(new) = replacement(self) {
            *self = new;
            return;
        }
        for argument in self.arguments_mut().iter_mut() {
            argument.rewrite(replacement);
        }
        if let Expr::Subquery(subquery) = self {
            subquery.select.rewrite(replacement);
        }
    }

    /// Returns the columns that the expression reads, except those of its own subqueries.
    pub(crate) fn columns(&self) -> Vec<ColumnId> {
        let mut columns: Vec<ColumnId> = self.arguments().iter().flat_map(Expr::columns).collect();
        match self {
            Expr::Column(column) => columns.push(*column),
            Expr::Subquery(subquery) => columns.extend(subquery.select.outer_columns()),
            Expr::Call { .. } => {}
        }
        columns
    }

    /// Returns true if the value must be NULL when the columns that `is_null` accepts are NULL.
    pub(crate) fn is_null_with(&self, is_null: &dyn Fn(ColumnId) -> bool) -> bool {
        match self {
            Expr::Column(column) => is_null(*column),
            Expr::Call {
                operator: Operator::Equal | Operator::Strict,
                arguments,
                ..
            } => arguments
                .iter()
                .any(|argument| argument.is_null_with(is_null)),
            _ => self.is(Operator::Literal) && *self == Expr::literal("NULL"),
        }
    }

    /// Returns true if the condition cannot be true when those columns are NULL.
    pub(crate) fn rejects_null(&self, is_null: &dyn Fn(ColumnId) -> bool) -> bool {
        self.is_null_with(is_null)
            || (self.is(Operator::IsNotNull) && self.arguments()[0].is_null_with(is_null))
    }
}
