//! Extracts the aggregate calls from a view's select list and HAVING clause.

use super::aggregation::{Aggregate, AggregateKind, Aggregation, sum_type};
use super::column::Column;
use crate::parse::functions::Functions;
use crate::parse::syntax::{Expression, ExpressionKind, FunctionCall};
use crate::parse::tree::{has_unnamed_field, normalized};
use maniac_model::sql::Sql;

/// Classifies an aggregate with this number of arguments. Returns `None` if it is not additive.
pub(crate) fn additive_kind(name: &str, arguments: usize) -> Option<AggregateKind> {
    Some(match (name, arguments) {
        ("count" | "count_star", 0) => AggregateKind::Rows,
        ("count", 1) => AggregateKind::Count,
        ("sum" | "count_if" | "countif", 1) => AggregateKind::Sum,
        ("avg" | "mean", 1) => AggregateKind::Average,
        ("min" | "bool_and", 1) => AggregateKind::Min,
        ("max" | "bool_or", 1) => AggregateKind::Max,
        _ => return None,
    })
}

/// Collects the distinct aggregate calls of a query.
pub(crate) struct Calls<'f> {
    functions: &'f Functions,
    keys: Vec<Expression>,
    /// The normalized tree of each call, and its description.
    distinct_calls: Vec<(Expression, Aggregate)>,
    /// The distinct arguments of the calls. In a joined row they follow the group keys.
    pub arguments: Vec<Expression>,
}

impl<'f> Calls<'f> {
    /// `keys` are the normalized trees of the GROUP BY expressions.
    pub(crate) fn new(functions: &'f Functions, keys: Vec<Expression>) -> Calls<'f> {
        Calls {
            functions,
            keys,
            distinct_calls: Vec::new(),
            arguments: Vec::new(),
        }
    }

    /// Replaces group keys with columns `k0`, ... and aggregates with `a0`, ... Fails with the
    /// reason if the expression cannot be maintained additively.
    pub(crate) fn take(&mut self, tree: &Expression) -> Result<Expression, String> {
        let plain = normalized(tree);
        // The alias is kept because, inside a struct, it names a field.
        let named = |name: String| Expression {
            alias: tree.alias.clone(),
            ..Expression::column(&[&name])
        };
        if let Some(index) = self.keys.iter().position(|key| *key == plain) {
            return Ok(named(format!("k{index}")));
        }
        if let Some(call) = tree.as_call()
            && self.functions.is_aggregate(&call.function_name)
        {
            return Ok(named(format!("a{}", self.call(call, plain)?)));
        }
        if has_unnamed_field(tree) {
            return Err("a struct field takes its name from a column".to_string());
        }
        if matches!(
            tree.kind,
            ExpressionKind::Column(_) | ExpressionKind::Lambda(_)
        ) {
            return Err("a column uses more than group keys and aggregates".to_string());
        }

        let mut taken = tree.clone();
        for child in taken.subexpressions_mut() {
            *child = self.take(child)?;
        }
        Ok(taken)
    }

    /// Records an aggregate call and returns its index. `plain` is its normalized tree.
    fn call(&mut self, call: &FunctionCall, plain: Expression) -> Result<usize, String> {
        if let Some(index) = self
            .distinct_calls
            .iter()
            .position(|(earlier, _)| *earlier == plain)
        {
            return Ok(index);
        }

        let name = call.function_name.to_lowercase();
        let values = call.arguments();
        // DISTINCT does not change a minimum or maximum.
        if call.distinct && !matches!(name.as_str(), "min" | "max") {
            return Err(format!("{name}(DISTINCT ...) is not additive"));
        }
        if call.export_state {
            return Err(format!("the state of {name} is not additive"));
        }
        let kind =
            additive_kind(&name, values.len()).ok_or_else(|| format!("{name} is not additive"))?;

        let mut aggregate = Aggregate {
            kind,
            value: None,
            filter: None,
            data_type: Sql::default(),
        };
        if let Some(value) = values.first() {
            aggregate.value = Some(self.add_argument(value));
        }
        if let Some(filter) = &call.filter {
            aggregate.filter = Some(self.add_argument(filter));
        }
        self.distinct_calls.push((plain, aggregate));
        Ok(self.distinct_calls.len() - 1)
    }

    /// Records an argument unless an equal one exists, and returns its index in a joined row.
    fn add_argument(&mut self, argument: &Expression) -> usize {
        let is_equal = |earlier: &Expression| normalized(earlier) == normalized(argument);
        let index = match self.arguments.iter().position(is_equal) {
            Some(index) => index,
            None => {
                self.arguments.push(argument.clone());
                self.arguments.len() - 1
            }
        };
        self.keys.len() + index
    }

    /// Builds the aggregation, or fails if a type has no exact sum. `types` describes the joined
    /// row. `output` and `having` are the expressions that `take` returned.
    pub(crate) fn aggregation(
        self,
        types: &[Column],
        output: Vec<Sql>,
        having: Option<Sql>,
    ) -> Result<Aggregation, String> {
        let keys = types
            .iter()
            .take(self.keys.len())
            .map(|column| column.data_type.clone())
            .collect();
        let mut parts = Vec::new();
        for (_, mut part) in self.distinct_calls {
            part.data_type = part
                .value
                .and_then(|index| types.get(index))
                .map_or(Sql::default(), |column| column.data_type.clone());
            if part.is_summed() && !part.is_float_sum() && sum_type(&part.data_type).is_none() {
                return Err(format!("values of {} have no exact sum", part.data_type));
            }
            parts.push(part);
        }
        Ok(Aggregation {
            keys,
            // The caller fills in `positions` and `is_split`.
            positions: Vec::new(),
            parts,
            output,
            having,
            is_split: false,
        })
    }
}
