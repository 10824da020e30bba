//! Takes apart the calls of aggregates that have at most one argument and no ORDER BY.

use super::query::{Expr, Operator};
use crate::parse::select::PLACEHOLDER;
use crate::plan::aggregation::AggregateKind;
use crate::plan::calls::additive_kind;

/// A call of the form `name(DISTINCT value) FILTER (WHERE filter)`.
#[derive(Clone, Copy)]
pub(crate) struct AggregateCall<'e> {
    pub name: &'e str,
    pub is_distinct: bool,
    pub value: Option<&'e Expr>,
    pub filter: Option<&'e Expr>,
}

impl<'e> AggregateCall<'e> {
    /// Returns `None` if the expression has another form.
    pub(crate) fn of(call: &'e Expr) -> Option<AggregateCall<'e>> {
        let Expr::Call {
            operator: Operator::Aggregate,
            template,
            arguments,
        } = call
        else {
            return None;
        };
        let argument = |placeholder: &str| {
            let index: usize = placeholder.strip_prefix(PLACEHOLDER)?.parse().ok()?;
            arguments.get(index)
        };

        // The arguments are placeholders, so the first parentheses enclose nothing but the value.
        let (name, rest) = template.split_once('(')?;
        let (inside, suffix) = rest.split_once(')')?;
        let distinct = inside.strip_prefix("DISTINCT ");
        let value = match distinct.unwrap_or(inside) {
            "" | "*" => None,
            text => Some(argument(text)?),
        };
        let filter = if suffix.is_empty() {
            None
        } else {
            let condition = suffix.strip_prefix(" FILTER (WHERE ")?.strip_suffix(')')?;
            Some(argument(condition)?)
        };
        Some(AggregateCall {
            name,
            is_distinct: distinct.is_some(),
            value,
            filter,
        })
    }

    /// Returns `None` unless the aggregate would be additive without DISTINCT.
    pub(crate) fn kind(&self) -> Option<AggregateKind> {
        additive_kind(self.name, usize::from(self.value.is_some()))
    }
}

/// Builds a call without DISTINCT.
pub(crate) fn aggregate(name: &str, value: Option<&Expr>, filter: Option<&Expr>) -> Expr {
    let arguments: Vec<&Expr> = value.into_iter().chain(filter).collect();
    let value_placeholder = if value.is_some() { "$0" } else { "" };
    let filter_clause = if filter.is_some() {
        format!(" FILTER (WHERE ${})", arguments.len() - 1)
    } else {
        String::new()
    };
    Expr::call(
        Operator::Aggregate,
        &format!("{name}({value_placeholder}){filter_clause}"),
        &arguments,
    )
}
