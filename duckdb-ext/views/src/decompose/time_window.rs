//! Splits an aggregation that depends on the current time, so that no stored row does.
//!
//! ```text
//!   stored    partial aggregates for each group and day, of all days
//!   on read   the same aggregates for each timestamp, of the days on which a window begins or ends
//!   on read   the conditions on the time, and the totals of the partial aggregates that meet them
//! ```
//!
//! All timestamps of another day are on the same side of each bound, so its midnight stands for
//! them. See docs/design/views.md#the-current-time.
//!
//! A time window is a condition that compares a timestamp with bounds that depend on the current
//! time.

use super::aggregate_call::{AggregateCall, aggregate};
use super::join::{Join, Rows};
use super::query::{Expr, Operator};
use super::steps::Steps;
use crate::parse::error::PlanResult;
use crate::parse::select::{Duplicates, PLACEHOLDER};
use crate::plan::aggregation::AggregateKind;
use maniac_model::sql::Sql;

/// The comparisons whose result changes only where one operand passes another.
const COMPARISONS: [&str; 6] = [
    "($0 < $1)",
    "($0 <= $1)",
    "($0 > $1)",
    "($0 >= $1)",
    "($0 = $1)",
    "($0 BETWEEN $1 AND $2)",
];
/// True if `$0` is on the day of the bound `$1`. The margin covers the local times that a change to
/// or from daylight saving time puts out of order.
const ON_BOUNDARY: &str = "$0 >= date_trunc('day', CAST($1 AS TIMESTAMP) - INTERVAL 2 HOUR) \
                           AND $0 < date_trunc('day', CAST($1 AS TIMESTAMP) + INTERVAL 26 HOUR)";

/// The keys and the aggregates of the stored step.
struct Partials<'s> {
    steps: &'s Steps<'s>,
    join: &'s Join,
    /// The keys that are stored as they are.
    keys: Vec<Expr>,
    /// The timestamps that are stored as days, each with a bound that it is compared with.
    bounds: Vec<(Expr, Expr)>,
    aggregates: Vec<Expr>,
}

/// Like [`Steps::aggregate`]. Returns `None` if the aggregation does not depend on the time, or
/// cannot be computed from daily aggregates.
pub(crate) fn split(
    steps: &mut Steps<'_>,
    join: &Join,
    keys: &[Expr],
    values: &[Expr],
    having: &[Expr],
) -> PlanResult<Option<Rows>> {
    let reads_clock = join
        .filter
        .iter()
        .chain(keys)
        .chain(values)
        .any(Expr::reads_clock);
    if !reads_clock {
        return Ok(None);
    }

    // Find the keys and the partial aggregates that the stored step needs. It applies only the
    // conditions that do not read the clock.
    let (mut window, filter): (Vec<Expr>, _) =
        join.filter.iter().cloned().partition(Expr::reads_clock);
    let join = &Join {
        filter,
        ..join.clone()
    };
    let fixed_keys = keys
        .iter()
        .filter(|key| !key.reads_clock() && !key.columns().is_empty())
        .cloned()
        .collect();
    let mut partials = Partials {
        steps,
        join,
        keys: fixed_keys,
        bounds: Vec::new(),
        aggregates: Vec::new(),
    };
    let mut calls = Vec::new();
    for value in values.iter().chain(having) {
        value.find(&|value| value.is(Operator::Aggregate), &mut calls);
    }
    let has_keys = keys
        .iter()
        .chain(&window)
        .all(|value| partials.add_keys(value));
    let totals: Option<Vec<Expr>> = calls.iter().map(|call| partials.total(call)).collect();
    // Give up if a condition or an aggregate cannot be computed from daily rows.
    let totals = match totals {
        Some(totals) if has_keys => totals,
        _ => return Ok(None),
    };
    let Partials {
        keys: stored_keys,
        bounds,
        aggregates,
        ..
    } = partials;
    // A step without keys has a row even if its input has none. That row would become a group, so
    // do not split such an aggregation.
    if stored_keys.is_empty() && bounds.is_empty() {
        return Ok(None);
    }

    // Rewrite the aggregation to read the partial aggregates.
    let (inputs, mut rows) = partial_rows(steps, join, &stored_keys, &bounds, &aggregates)?;
    let mut keys = keys.to_vec();
    let mut values = values.to_vec();
    let mut having = having.to_vec();
    for value in [&mut keys, &mut values, &mut having, &mut window]
        .into_iter()
        .flatten()
    {
        value.replace(&calls, &totals);
        value.replace(&inputs, &rows.columns);
    }
    rows.join.filter = window;
    steps
        .aggregate(&rows.join, &keys, &values, &having)
        .map(Some)
}

/// Adds the steps of the partial aggregates. Also returns the expression of each of their columns.
fn partial_rows(
    steps: &mut Steps<'_>,
    join: &Join,
    keys: &[Expr],
    bounds: &[(Expr, Expr)],
    aggregates: &[Expr],
) -> PlanResult<(Vec<Expr>, Rows)> {
    let mut times = Vec::new();
    for (time, _) in bounds {
        if !times.contains(time) {
            times.push(time.clone());
        }
    }

    let day = |time| {
        Expr::call(
            Operator::Strict,
            "CAST(CAST($0 AS DATE) AS TIMESTAMP)",
            &[time],
        )
    };
    let daily_keys: Vec<Expr> = times.iter().map(day).chain(keys.iter().cloned()).collect();
    let mut daily = steps.aggregate(join, &daily_keys, aggregates, &[])?;
    let inputs = [&times, keys, aggregates].concat();

    let boundaries = bounds
        .iter()
        .map(|(time, bound)| Expr::call(Operator::Other, ON_BOUNDARY, &[time, bound]));
    // Without bounds, no day has to be divided.
    let Some(mut on_boundary) =
        boundaries.reduce(|a, b| Expr::call(Operator::Other, "$0 OR $1", &[&a, &b]))
    else {
        return Ok((inputs, daily));
    };

    // Aggregate the days of the bounds by timestamp, and take only the other days from `daily`.
    let mut boundary = join.clone();
    boundary.filter.push(on_boundary.clone());
    let exact = steps.aggregate(&boundary, &inputs[..daily_keys.len()], aggregates, &[])?;
    on_boundary.replace(&inputs, &daily.columns);
    daily.join.filter.push(Expr::call(
        Operator::Other,
        "$0 IS NOT TRUE",
        &[&on_boundary],
    ));
    Ok((inputs, steps.union(&[daily, exact], Duplicates::Keep)?))
}

impl Partials<'_> {
    /// Returns `None` if DuckDB cannot bind the expression.
    fn type_of(&self, value: &Expr) -> Option<Sql> {
        self.steps
            .types(self.join, std::slice::from_ref(value))
            .ok()?
            .pop()
    }

    /// Adds the keys from which a reader can compute `value`. Returns false if one of them might
    /// differ in every row.
    fn add_keys(&mut self, value: &Expr) -> bool {
        if value.columns().is_empty() || self.keys.contains(value) {
            return true;
        }
        if !value.reads_clock() {
            let has_few_values = matches!(self.type_of(value).as_deref(), Some("DATE" | "BOOLEAN"));
            if has_few_values {
                self.keys.push(value.clone());
            }
            return has_few_values;
        }
        if self.add_bounds(value) {
            return true;
        }
        for argument in value.arguments() {
            if !self.add_keys(argument) {
                return false;
            }
        }
        true
    }

    /// Records a comparison of a timestamp with times that are the same for all rows. Returns
    /// false if the expression is no such comparison.
    fn add_bounds(&mut self, comparison: &Expr) -> bool {
        let Expr::Call {
            template,
            arguments,
            ..
        } = comparison
        else {
            return false;
        };
        let (bounds, others): (Vec<&Expr>, Vec<&Expr>) = arguments
            .iter()
            .partition(|value| value.columns().is_empty());
        // Exactly one operand may read columns.
        let [time] = others[..] else { return false };
        let is_time = |bound: &&Expr| {
            matches!(
                self.type_of(bound).as_deref(),
                Some("DATE" | "TIMESTAMP" | "TIMESTAMP WITH TIME ZONE")
            )
        };
        let is_window = COMPARISONS.contains(&template.replace(PLACEHOLDER, "$").as_str())
            && !time.reads_clock()
            && !self.keys.contains(time)
            && self.type_of(time).as_deref() == Some("TIMESTAMP")
            && bounds.iter().all(is_time);
        if !is_window {
            return false;
        }
        for bound in bounds {
            self.bounds.push((time.clone(), bound.clone()));
        }
        true
    }

    /// Returns `call` as an expression over partial aggregates, and adds those. Returns `None` if
    /// it cannot be combined from them.
    fn total(&mut self, call: &Expr) -> Option<Expr> {
        let data_type = self.type_of(call)?;
        let call = AggregateCall::of(call)?;
        if call.is_distinct || call.value.is_some_and(Expr::reads_clock) {
            return None;
        }

        // A FILTER that reads the clock applies to the total, and any other to the partial.
        let window = call.filter.filter(|filter| filter.reads_clock());
        let stored_filter = if window.is_some() { None } else { call.filter };
        if let Some(window) = window
            && !self.add_keys(window)
        {
            return None;
        }

        let mut combine = |over_days: &str, per_day: &str| {
            let partial = aggregate(per_day, call.value, stored_filter);
            if !self.aggregates.contains(&partial) {
                self.aggregates.push(partial.clone());
            }
            aggregate(over_days, Some(&partial), window)
        };
        let total = match call.kind()? {
            AggregateKind::Rows | AggregateKind::Count => Expr::call(
                Operator::Other,
                "coalesce($0, 0)",
                &[&combine("sum", call.name)],
            ),
            AggregateKind::Sum => combine("sum", call.name),
            AggregateKind::Min | AggregateKind::Max => combine(call.name, call.name),
            AggregateKind::Average if data_type == "DOUBLE" => {
                let sum = combine("sum", "sum").cast(&data_type);
                let count = combine("sum", "count").cast(&data_type);
                Expr::call(Operator::Strict, "$0 / $1", &[&sum, &count])
            }
            AggregateKind::Average => return None,
        };
        Some(total.cast(&data_type))
    }
}
