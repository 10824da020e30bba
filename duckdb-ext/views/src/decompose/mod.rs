//! Decomposes a query into steps that the delta rules can maintain.
//!
//! ```text
//!   binder     syntax tree -> `Select`, with every name resolved
//!   lowering   `Select` -> `Join`; each grouping, window, limit and set operation ends a step
//!   subquery   a subquery -> a step grouped by its correlation keys, joined to the outer query
//!   steps      `Join` -> SQL text -> `StepPlan`
//! ```
//!
//! See docs/design/views.md#steps.

mod aggregate_call;
mod binder;
mod correlated;
mod expression;
mod join;
mod lowering;
mod namespace;
mod pushdown;
mod query;
mod steps;
mod subquery;
mod time_window;

use crate::parse::error::{PlanResult, refuse};
use crate::parse::syntax::Statement;
use crate::plan::column::Column;
use crate::plan::graph::Graph;
use crate::plan::planner::Planner;
use binder::Binder;
use lowering::Lowering;
pub(crate) use steps::Freedom;
use steps::Steps;

/// Decomposes `statement`, whose result has `columns`. The names of the steps begin with `prefix`.
/// `freedom` says which steps are allowed besides incremental ones.
pub(crate) fn decompose(
    planner: &Planner<'_>,
    statement: &Statement,
    columns: &[Column],
    prefix: &str,
    freedom: Freedom,
) -> PlanResult<Graph> {
    let mut binder = Binder::new(planner, freedom == Freedom::ReadClock);
    let (select, _) = binder.query(&statement.node)?;
    // DuckDB has expanded some expression, such as the `unnest` of a struct, into several columns.
    if select.columns.len() != columns.len() {
        return refuse("an expression that makes columns of its own is not incremental: name each");
    }
    let mut lowering = Lowering {
        steps: Steps::new(planner, prefix, binder.relation_count(), freedom),
    };
    let rows = lowering.query(select)?;
    lowering.steps.finish(rows)
}

#[cfg(test)]
mod tests;
